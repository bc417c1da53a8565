"""A model with 260 features equals one device, through a kill on two workers and a resume on three."""

import pathlib
import subprocess
import sys

import numpy as np
import pytest
import tensorflow as tf

from tests.layers.collection import wide_program

pytestmark = [pytest.mark.processes, pytest.mark.full]


@pytest.mark.usefixtures("float64")
@pytest.mark.parametrize("raw_every", [0, 1, 7])
def test_kill_and_resume(raw_every, tmp_path, preloaded_python):
    def run(workers, kill_at):
        launcher = [sys.executable, "-m", "tfdist_ext", "run", "--workers", workers, "--"]
        program = [sys.executable, "-m", wide_program.__name__, tmp_path, kill_at, raw_every]
        root = pathlib.Path(__file__).parents[3]
        return subprocess.run(
            list(map(str, launcher + program)), capture_output=True, text=True, timeout=400, cwd=root
        )

    assert "SIGKILL" in (killed := run(2, 4)).stderr, killed.stderr
    assert (resumed := run(3, -1)).returncode == 0, resumed.stderr
    first_step, *found = np.load(tmp_path / "results.npz").values()
    assert 0 < first_step <= 5
    _, *expected = wide_program.train(tf.distribute.get_strategy(), tmp_path / "alone", raw_every=raw_every)
    for one, other in zip(found, expected, strict=True):
        assert abs(one - other).max() < 1e-12
