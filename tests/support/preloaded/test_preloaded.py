"""A program that another process runs for the one started is like any other, only sooner."""

import json
import os
import signal
import subprocess
import sys

import psutil
import pytest

from tests.support import preloaded
from tfdist_ext.testing import start_group

pytestmark = [pytest.mark.processes, pytest.mark.usefixtures("preloaded_python")]

TELLS = """
import json, os, sys
print(json.dumps({
    "arguments": sys.argv[1:], "name": __name__, "input": sys.stdin.read(),
    "directory": os.getcwd(), "path": sys.path[0],
    "variable": os.environ.get("OF_A_TEST"), "hash": hash("text"), "has": "tensorflow" in sys.modules, "file": __file__,
}))
print("an error", file=sys.stderr)
raise SystemExit(7)
"""


def run(*arguments, **options):
    return subprocess.run([sys.executable, *arguments], capture_output=True, text=True, timeout=60, **options)


@pytest.mark.full
def test_a_script_finds_what_it_was_given(tmp_path, monkeypatch):
    (tmp_path / "tells.py").write_text(TELLS)
    monkeypatch.setenv("OF_A_TEST", "seen")
    done = [run(str(tmp_path / "tells.py"), "a", "b", cwd="/", input="text") for _ in range(8)]
    assert {one.returncode for one in done} == {7} and {one.stderr for one in done} == {"an error\n"}
    found = [json.loads(one.stdout) for one in done]
    assert len({one.pop("hash") for one in found}) in (1, 2)
    expected = {
        "arguments": ["a", "b"],
        "name": "__main__",
        "input": "text",
        "directory": "/",
        "path": str(tmp_path),
    }
    assert found == [{**expected, "variable": "seen", "has": True, "file": str(tmp_path / "tells.py")}] * 8


def test_modules_and_texts_run_too():
    done = run("-m", "json.tool", "--compact", input='{"a": 1}')
    assert (done.returncode, done.stdout) == (0, '{"a":1}\n')
    done = run("-c", "1 / 0")
    assert done.returncode == 1 and done.stderr.endswith("ZeroDivisionError: division by zero\n")


WAITS = "import os, time\nprint(os.getpid(), flush=True)\ntime.sleep(60)"


@pytest.mark.parametrize("signum", [signal.SIGTERM, signal.SIGKILL])
@pytest.mark.parametrize("hits", ["the one started", "the one that runs"])
def test_both_processes_end_by_the_same_signal(signum, hits):
    process = subprocess.Popen([sys.executable, "-c", WAITS], stdout=subprocess.PIPE, text=True)
    pid = int(process.stdout.readline())
    assert pid == preloaded.pid_of(process.pid) != process.pid
    os.kill(process.pid if hits == "the one started" else pid, signum)
    assert process.wait(30) == -signum
    process.stdout.read()  # Nobody holds the other end any more.
    process.stdout.close()


@pytest.mark.full
def test_the_pid_is_recorded_only_while_the_program_runs():
    program = "import os, sys\nprint(os.getpid(), flush=True)\nsys.stdin.read()"
    for _ in range(10):
        with subprocess.Popen(
            [sys.executable, "-c", program], stdin=subprocess.PIPE, stdout=subprocess.PIPE
        ) as process:
            assert int(process.stdout.readline()) == preloaded.pid_of(process.pid) != process.pid
            process.communicate(timeout=30)
        assert preloaded.pid_of(process.pid) == process.pid


@pytest.mark.parametrize("changes_tensorflow", [False, pytest.param(True, marks=pytest.mark.full)])
def test_workers_share_the_import_unless_its_variables_differ(monkeypatch, changes_tensorflow):
    if changes_tensorflow:
        monkeypatch.setenv("TF_OF_A_TEST", "1")
    with start_group(num_workers=1) as group:
        command = psutil.Process(group.processes[0].pid).cmdline()
    assert (str(preloaded.FOLDER / "server.py") in command) != changes_tensorflow
