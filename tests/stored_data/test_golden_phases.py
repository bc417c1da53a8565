"""A job that e41bcde saved in its second `fit` resumes there, with a warning about what that release did not save."""

import json
import pathlib
import shutil
from unittest import mock

import numpy as np
import pytest
from absl import logging

from tests.stored_data import golden_phases

pytestmark = pytest.mark.processes
GOLDEN = pathlib.Path(__file__).parent / "golden/e41bcde"


def train_and_note_warnings(**arguments):
    with mock.patch.object(logging, "warning") as warning:
        result = golden_phases.train(**arguments)
    return result, "\n".join(call.args[0] % call.args[1:] for call in warning.call_args_list)


@pytest.mark.parametrize(("setup", "num_workers"), [("phases", 1), ("phases_sharded", 2)])
def test_the_second_fit_resumes(setup, num_workers, worker_pool, tmp_path):
    shutil.copytree(GOLDEN / setup, tmp_path, dirs_exist_ok=True)
    expected = json.loads((GOLDEN / f"{setup}.json").read_text())
    results = worker_pool.run(
        train_and_note_warnings,
        num_workers=num_workers,
        timeout_seconds=240,
        setup=setup,
        directory=str(tmp_path),
        save_every_steps=100,
    )
    for result, warnings in results:
        assert result["iterations"] == expected["iterations"] == 8
        # Rounding differs between CPUs and Keras versions: 5 float32 steps of about 1e-7 each.
        np.testing.assert_allclose(result["weights"], expected["weights"], rtol=0, atol=2e-6)
        np.testing.assert_allclose(result["history"]["loss"], expected["history"]["loss"], rtol=0, atol=2e-6)
        assert "Call 1 of `fit` is skipped, but its final state and History were not saved" in warnings
        assert "does not describe its input" in warnings
