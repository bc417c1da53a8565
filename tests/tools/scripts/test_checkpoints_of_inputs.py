"""Interrupted programs end bit for bit like plain Keras, whatever `fit` reads."""

import numpy as np
import pytest

from tests.tools.scripts import resumable_programs as programs
from tfdist_ext.checkpoint import TrainingCheckpointManager, TrainingState

pytestmark = pytest.mark.processes


@pytest.mark.parametrize(
    ("program", "last_steps"),
    [
        (programs.py_dataset, [9]),
        *(pytest.param(one, [4, 4, 6], marks=pytest.mark.full) for one in programs.INPUTS),
    ],
)
def test_a_script_resumes_within_and_between_epochs(program, last_steps, tmp_path, caplog):
    programs.check(program, tmp_path, last_steps)
    assert (
        "Resuming from" in caplog.text
        and "other batches" not in caplog.text
        and "changes in" not in caplog.text
    )


@pytest.mark.full
def test_several_steps_per_execution(tmp_path):
    def program(callbacks):
        model = programs.network()
        model.compile("adam", "mse", steps_per_execution=2)
        return programs.fitted(
            callbacks, programs.Shuffled(noise=0.1), model=model, validation_data=programs.Shuffled()
        )

    programs.check(program, tmp_path, [5])


@pytest.mark.full
@pytest.mark.parametrize("program", [programs.arrays, programs.infinite_generator, programs.phases])
def test_a_manager_without_a_dataset_tracks_what_fit_reads(program, tmp_path):
    programs.check(program, tmp_path, [9], uses_manager=True)


@pytest.mark.full
def test_a_restore_before_fit_keeps_the_metrics_of_the_interrupted_epoch(tmp_path):
    def program(callbacks, restores=False):
        model = programs.network()
        if not restores:
            return programs.fitted(callbacks, programs.X, programs.Y, model=model, batch_size=8)
        manager = TrainingCheckpointManager(TrainingState(model), tmp_path / "0")
        assert manager.restore_or_initialize().step == 8
        more = [manager.keras_callback()]
        return programs.fitted(callbacks, programs.X, programs.Y, model=model, batch_size=8, more=more)

    programs.run(program, tmp_path, 9, uses_manager=True)
    np.testing.assert_equal(programs.run(program, restores=True), programs.run(program))
