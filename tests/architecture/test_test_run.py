"""A hanging test is named and ended, and the longest files start first."""

import contextlib
import json
import os
import pathlib
import shutil
import subprocess
import sys

import psutil
import pytest

from tests.support import durations

pytestmark = [pytest.mark.processes, pytest.mark.ci]

ROOT = pathlib.Path(__file__).parents[2]
# A second lock of a default mutex blocks in C, where no Python signal handler runs.
HANGS = """
import ctypes, pathlib, subprocess, pytest

@pytest.fixture
def child():
    process = subprocess.Popen(["sleep", "600"], start_new_session=True)
    pathlib.Path("pid").write_text(str(process.pid))

@pytest.mark.timeout(0.1, func_only=True)
def test_hangs(child):
    mutex = ctypes.create_string_buffer(64)
    for _ in range(2):
        ctypes.CDLL(None).pthread_mutex_lock(mutex)

def test_next(request):
    assert request.node.get_closest_marker("timeout").args == (900,)
"""


def run(root, files, *arguments):
    """Runs the files on one xdist worker with this project's plugins, and returns the output."""
    (root / "tests").mkdir(exist_ok=True)
    for name, text in files.items():
        (root / name).write_text(text)
    shutil.copy(ROOT / "pyproject.toml", root)
    plugins = ["-pxdist.plugin", "-ptimeout", "-ptests.support.durations", "-ptests.support.timeouts"]
    return subprocess.run(
        [sys.executable, "-m", "pytest", *plugins, "-v", "-n1", "--dist=loadfile", *arguments],
        cwd=root,
        env={
            **os.environ,
            "PYTHONPATH": str(ROOT),
            "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",
            "PYTEST_ADDOPTS": "",
        },
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=300,
    ).stdout


def test_a_hang_in_native_code_fails_once_and_leaves_no_process(tmp_path):
    output = run(tmp_path, {"tests/test_a.py": HANGS})
    assert "Timeout: tests/test_a.py::test_hangs did not finish within 0.1 s." in output, output
    assert "in test_hangs" in output and "1 failed, 1 passed" in output, output
    with contextlib.suppress(psutil.NoSuchProcess):
        child = psutil.Process(int((tmp_path / "pid").read_text()))
        assert child.status() == psutil.STATUS_ZOMBIE


def test_the_longest_files_start_first_and_their_durations_are_stored(tmp_path):
    stored = {"tests/test_a.py": 1, "tests/test_c.py": 500, "tests/test_deleted.py": 9}
    files = {
        "tests/test_a.py": "def test_first(): ...\ndef test_also(): ...",
        "tests/test_b.py": "def test_new(): ...",
        "tests/test_c.py": "def test_long(): ...",
        durations.FILE: json.dumps({"ci": stored, "full": {"tests/test_a.py": 900}}),
    }
    output = run(tmp_path, files, "--store-durations")
    order = [line.split("::test_")[1].strip() for line in output.splitlines() if "PASSED" in line]
    assert order == ["long", "new", "first", "also"], output
    updated = durations.load(tmp_path)
    assert list(updated["ci"]) == ["tests/test_a.py", "tests/test_b.py", "tests/test_c.py"]
    assert updated["ci"]["tests/test_c.py"] != 500 and updated["full"] == {"tests/test_a.py": 900}


def test_a_measurement_replaces_an_estimate_but_a_part_or_a_skip_does_not(tmp_path):
    header = "import pytest\npytestmark = pytest.mark.full\n"
    files = {
        "tests/test_a.py": header + "def test_runs(): ...",
        "tests/test_b.py": header + "def test_skips(): pytest.skip('no prerequisite')",
        durations.FILE: json.dumps({durations.ESTIMATED: {"tests/test_a.py": 9000, "tests/test_b.py": 9000}}),
    }
    for arguments, section in [(["--part=1/2"], durations.ESTIMATED), ([], "full")]:
        output = run(tmp_path, files, "--store-durations", *arguments)
        updated = durations.load(tmp_path)
        assert updated[section].pop("tests/test_a.py") != 9000, output
        assert updated == {section: {}, durations.ESTIMATED: {"tests/test_b.py": 9000}}
