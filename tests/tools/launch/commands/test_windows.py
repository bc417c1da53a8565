"""On a simulated Windows, the package imports, one process trains, and a cluster gives one error."""

import pathlib
import subprocess
import sys

import pytest

from tfdist_ext._src.cluster.host.ports import ReservedPorts

pytestmark = pytest.mark.processes


def test_without_posix(tmp_path):
    program, reserved = pathlib.Path(__file__).with_name("windows_program.py"), ReservedPorts(3)
    try:
        done = subprocess.run(
            [sys.executable, "-P", str(program), *map(str, reserved.ports)],
            cwd=tmp_path, capture_output=True, text=True, timeout=600, check=False,
        )  # fmt: skip
    finally:
        reserved.release()
    assert done.returncode == 0 and "Traceback" not in done.stderr, done.stderr
    assert done.stdout.endswith("checked\n")
