"""The liveness probe fails for a frozen task, and for no other."""

import contextlib
import os
import signal
import subprocess
import sys
import time

import psutil
import pytest

from tfdist_ext._src.cluster.lifecycle import liveness

pytestmark = [
    pytest.mark.processes,
    pytest.mark.skipif(sys.platform != "linux", reason="The probe reads /proc."),
]
# Runs each line of its input.
PROGRAM = """
import sys
from tfdist_ext._src.cluster.lifecycle import liveness
liveness.start()
print(flush=True)
for line in sys.stdin:
    exec(line)
"""


@pytest.fixture
def file(tmp_path):
    return tmp_path / "liveness"


@pytest.fixture
def start(file):
    def call():
        process = subprocess.Popen(
            [sys.executable, "-c", PROGRAM], env={**os.environ, "TFDIST_EXT_LIVENESS_FILE": str(file)},
            stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True, bufsize=1,
        )  # fmt: skip
        stack.enter_context(process)
        stack.callback(process.kill)
        process.stdout.readline()
        return process

    with contextlib.ExitStack() as stack:
        yield call


def passes(file):
    """Runs the probe without any program on the path."""
    variables = {"TFDIST_EXT_LIVENESS_FILE": str(file), "PATH": os.devnull}
    return subprocess.run(["/bin/sh", "-c", liveness.PROBE], env=variables, timeout=60).returncode == 0


def wait_until(condition):
    deadline = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.02)


def is_answered_by(process, file):
    return file.exists() and file.read_text().split()[:-1] == [str(process.pid)]


def run(process, line):
    process.stdin.write(f"print(flush=True); {line}\n")
    process.stdout.readline()


@pytest.mark.full
def test_a_stopped_process_fails_until_it_continues_or_ends(start, file):
    assert passes(file)
    process = start()
    for end in (signal.SIGCONT, signal.SIGKILL):
        wait_until(lambda: is_answered_by(process, file))
        assert passes(file)
        process.send_signal(signal.SIGSTOP)
        wait_until(lambda: not passes(file))
        assert not passes(file)
        process.send_signal(end)
        wait_until(lambda: passes(file))


@pytest.mark.full
def test_a_deadlock_with_the_interpreter_lock_fails(start, file):
    process = start()
    wait_until(lambda: is_answered_by(process, file))
    run(process, "import ctypes; ctypes.PyDLL(None).sleep(3600)")
    wait_until(lambda: not passes(file))


@pytest.mark.full
def test_a_computation_that_holds_the_interpreter_lock_passes(start, file):
    process = start()
    wait_until(lambda: is_answered_by(process, file))
    before = psutil.Process(process.pid).cpu_times().user
    run(process, "sum(range(10**15))")
    wait_until(lambda: psutil.Process(process.pid).cpu_times().user > before + 0.2)
    assert all(passes(file) for _ in range(20))
    assert not is_answered_by(process, file)


def test_a_program_that_replaces_the_process_passes(start, file):
    process = start()
    wait_until(lambda: is_answered_by(process, file))
    run(process, "import os; os.execvp('sh', ['sh', '-c', 'echo; read -r line'])")
    process.stdout.readline()
    assert all(passes(file) for _ in range(3))


@pytest.mark.full
def test_a_second_process_answers_only_after_the_first_has_ended(start, file):
    first = start()
    wait_until(lambda: is_answered_by(first, file))
    second = start()
    first.send_signal(signal.SIGSTOP)
    wait_until(lambda: not passes(file))
    first.kill()
    wait_until(lambda: is_answered_by(second, file))


def test_a_file_that_cannot_be_written_only_warns(start, file):
    file.mkdir()
    process = start()
    assert any("will not be replaced if it freezes" in line for line in process.stderr)
    assert process.poll() is None
