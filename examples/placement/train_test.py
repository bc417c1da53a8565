"""The example uses both devices and the host, learns, and has nothing left to train in a second run."""

import re
import subprocess
import sys

import pytest

pytestmark = [pytest.mark.full, pytest.mark.usefixtures("preloaded_python")]


def test_example(tmp_path):
    command = [sys.executable, "-m", "examples.placement.main", "--directory", str(tmp_path)]
    first, second, failed = (
        subprocess.run([*command, *flags], capture_output=True, text=True, timeout=600)
        for flags in ([], [], ["--memory-mib", "3"])
    )
    assert first.returncode == second.returncode == 0, first.stderr + second.stderr
    assert "CPU:0: embedding\n" in first.stdout and len(re.findall(r"\(\d+ layers\)", first.stdout)) == 2
    assert float(first.stdout.split()[-1]) == float(second.stdout.split()[-1]) > 0.9
    assert "Epoch 1" not in second.stdout and "The model does not fit" in failed.stderr
