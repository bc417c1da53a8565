"""The example learns the same in one process as with another method in each epoch."""

import pathlib
import re
import subprocess
import sys

import pytest

pytestmark = [pytest.mark.full, pytest.mark.usefixtures("preloaded_python")]

ROOT = pathlib.Path(__file__).parents[2]
PROGRAM = [sys.executable, "-m", "examples.large_model.main", "--width=16"]
LAUNCHER = [sys.executable, "-m", "tfdist_ext", "run", "--workers", "2", "--"]


def output_of(*command):
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=400)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def bits(output):
    return [float(number) for number in re.findall(r"test bits per byte (\S+)", output)]


def test_each_epoch_under_another_method(tmp_path):
    (alone,) = bits(output_of(*PROGRAM, "--epochs=3", f"--directory={tmp_path / 'alone'}"))
    for epoch, method in enumerate(["--shard-optimizer", "--tensor=2", "--pipeline=2"], 1):
        output = output_of(
            *LAUNCHER, *PROGRAM, method, f"--epochs={epoch}", f"--directory={tmp_path / 'split'}"
        )
        assert ("starting from step 0" in output) == (epoch == 1)
        assert "tensor=2 " in output and "pipeline=2 " in output
    # Adam amplifies float32 rounding over some hundred steps; tests/synchronous/model_parallel compares in float64.
    assert bits(output) == pytest.approx([alone, alone], rel=0.02)
    assert alone < 4  # The frequencies of single bytes give more than 4 bits.
