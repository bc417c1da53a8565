"""Interrupted programs with several calls of `fit` end bit for bit like plain Keras."""

import pytest

from tests.tools.scripts import resumable_programs as programs

pytestmark = pytest.mark.processes


@pytest.mark.parametrize(
    "program",
    [
        pytest.param(programs.phases, marks=pytest.mark.full),
        pytest.param(programs.cross_validation, marks=pytest.mark.full),
        pytest.param(programs.interleaved_models_with_a_shared_layer, marks=pytest.mark.full),
        pytest.param(programs.custom_step, marks=pytest.mark.full),
        pytest.param(programs.unbuilt_model_on_ragged_input, marks=pytest.mark.full),
        pytest.param(programs.eager_model_in_a_callback_list, marks=pytest.mark.full),
        pytest.param(programs.many_calls, marks=pytest.mark.full),
    ],
)
def test_every_call_resumes(program, tmp_path):
    programs.check(program, tmp_path, [9, 7])


def test_a_later_phase_resumes(tmp_path):
    programs.check(programs.phases, tmp_path, [9], every_steps=4)


@pytest.mark.full
@pytest.mark.parametrize("program", [programs.reloaded_model, programs.usual_callbacks])
def test_programs_that_write_files(program, tmp_path, caplog):
    programs.check(program, tmp_path / "checkpoints", [9, 7], folder=tmp_path)
    assert "Resuming from" in caplog.text and "cannot hold" not in caplog.text and "but:" not in caplog.text
