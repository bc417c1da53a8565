"""Tests the processes, output, errors and interrupts of `notebook_launcher`, with tasks that need no TensorFlow."""

import concurrent.futures
import contextlib
import importlib
import io
import os
import pathlib
import signal
import subprocess
import sys
import tempfile
import threading
import time

import numpy as np
import psutil
import pytest

import tfdist_ext
from tfdist_ext import notebook_launcher
from tfdist_ext._src.tools.launch.notebook import cell_job, transfer
from tfdist_ext.cluster import resolve

pytestmark = pytest.mark.processes
FOREVER = 600
SCALE = 2


@pytest.fixture(autouse=True)
def scratch(monkeypatch, tmp_path):
    """Returns the temporary directory, and checks that a test leaves no process, file or change behind."""

    def state():
        handlers = [signal.getsignal(one) for one in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)]
        return handlers, os.sched_getaffinity(0)

    # Otherwise the tasks import Keras if an earlier test has.
    monkeypatch.setattr(transfer, "_keras_objects", lambda: None)
    (folder := tmp_path / "scratch").mkdir()
    monkeypatch.setattr(tempfile, "tempdir", str(folder))
    before, children = state(), set(psutil.Process().children())
    yield folder
    assert state() == before and set(psutil.Process().children()) <= children
    assert not list(folder.iterdir())


def test_output_streams_and_the_result_returns(tmp_path, scratch):
    values, seen = np.arange(3), tmp_path / "seen"

    class Screen(io.StringIO):
        def write(self, text):
            seen.touch()
            return super().write(text)

    def function(offset):
        os.write(1, b"1/2 \xe2\x94")
        while not seen.exists():
            time.sleep(0.01)
        os.write(1, b"\x81\r2/2\n")
        return (
            str(resolve().task),
            list(values * SCALE + offset),
            next(scratch.iterdir()).stat().st_mode & 0o777,
        )

    with contextlib.redirect_stdout(Screen()) as screen:
        assert notebook_launcher(function, (1,)) == ("worker:0", [1, 3, 5], 0o700)
    assert screen.getvalue() == "1/2 ━\r2/2\n"


def test_a_returned_instance_leaves_its_class_unchanged(monkeypatch):
    class Result:
        def scale(self):
            return SCALE

    result = notebook_launcher(Result, num_workers=1)
    monkeypatch.setitem(globals(), "SCALE", 5)
    assert type(result) is Result and result.scale() == 5


@pytest.mark.full
def test_tasks_inherit_paths_but_not_the_variables_of_the_kernel(monkeypatch, tmp_path):
    (tmp_path / "beside_notebook.py").write_text("VALUE = 7")
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend("")
    names = ("TF_PS_DISABLE_ASYNC_EXECUTOR_GLOBALLY", "MPLBACKEND", "USERS_OWN")
    for name in (*names, "TF_CONFIG"):
        monkeypatch.setenv(name, "kernel")
    before = dict(os.environ)

    def function():
        return importlib.import_module("beside_notebook").VALUE, str(resolve().task), *map(os.getenv, names)

    with concurrent.futures.ThreadPoolExecutor() as pool:
        result = pool.submit(notebook_launcher, function, num_workers=1, num_ps=1).result(FOREVER)
    assert result == (7, "chief:0", None, "agg", "kernel") and os.environ == before


@pytest.mark.full
@pytest.mark.parametrize("num_ps", [0, 1])
def test_the_error_of_a_worker_is_one_exception(num_ps, capsys):
    def function():
        if str(resolve().task) == "worker:1":
            raise KeyError("cause")
        time.sleep(FOREVER)

    with pytest.raises(tfdist_ext.TaskFailedError, match=r'raise KeyError\("cause"\)\nKeyError') as raised:
        notebook_launcher(function, num_ps=num_ps)
    assert (raised.value.task, raised.value.exit_code, str(raised.value).count("File ")) == ("worker:1", 1, 1)
    assert capsys.readouterr().err == ""


@pytest.mark.full
def test_the_cause_is_reported_although_a_peer_exits_first(scratch):
    def function():
        if resolve().task.index:
            threading.Thread(target=time.sleep, args=(FOREVER,)).start()
            raise KeyError("cause")
        while not any("KeyError: " in path.read_text() for path in scratch.glob("*/*.error")):
            time.sleep(0.01)
        raise tfdist_ext.PeerLostError("consequence")

    with pytest.raises(tfdist_ext.TaskFailedError, match="(?s)worker:1 raised.*KeyError"):
        notebook_launcher(function)


@pytest.mark.parametrize(
    ("function", "message"),
    [
        (lambda: os.kill(os.getpid(), signal.SIGKILL), "worker:0 was killed by SIGKILL"),
        (lambda: sys.exit(3), "worker:0 ended with exit code 3"),
        (lambda: [threading.Lock()], "result, of type `list`, cannot be sent.*lock.*Return plain data"),
        (lambda: notebook_launcher(print), "cannot be called inside one of its tasks"),
    ],
    ids=["killed", "exit", "result", "nested"],
)
def test_other_failures(function, message):
    with pytest.raises(tfdist_ext.TaskFailedError, match=message):
        notebook_launcher(function, num_workers=1)


def test_an_unpicklable_object_is_named():
    options = {"lock": threading.Lock()}

    def helper():
        return options

    with pytest.raises(TypeError, match="`options`, which `helper` uses.*Create it inside the function"):
        notebook_launcher(lambda: helper())
    with pytest.raises(TypeError, match=r"`args\[1\]`"):
        notebook_launcher(print, (1, options))


@pytest.mark.parametrize(
    ("name", "value"),
    [("function", None), ("args", "ab"), ("num_workers", 0), ("num_workers", 1.5), ("num_ps", -1)],
)
def test_invalid_arguments(name, value):
    with pytest.raises((TypeError, ValueError), match=f"Argument `{name}`"):
        notebook_launcher(**{"function": print, name: value})


@pytest.mark.parametrize("ending", ["saves", "second interrupt", "deadline"])
def test_an_interrupt_ends_the_tasks(ending, monkeypatch, capsys):
    monkeypatch.setattr(cell_job, "GRACE_SECONDS", 0.1 if ending == "deadline" else FOREVER)
    caller = os.getpid()

    def function():
        signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
        os.kill(caller, signal.SIGINT)
        signal.sigwait([signal.SIGTERM])
        if ending == "saves":
            return print("saved")
        if ending == "second interrupt":
            os.kill(caller, signal.SIGINT)
        time.sleep(FOREVER)

    previous = signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        with pytest.raises(KeyboardInterrupt):
            notebook_launcher(function, num_workers=1)
    finally:
        signal.signal(signal.SIGINT, previous)
    assert capsys.readouterr().out == ("saved\n" if ending == "saves" else "")


@pytest.mark.full
def test_a_killed_caller_leaves_nothing(scratch):
    program = f"import time, tfdist_ext; tfdist_ext.notebook_launcher(lambda: print() or time.sleep({FOREVER}), (), 1)"
    variables = {**os.environ, "TMPDIR": str(scratch), "PYTHONPATH": str(pathlib.Path(__file__).parents[4])}
    with subprocess.Popen([sys.executable, "-c", program], stdout=subprocess.PIPE, env=variables) as caller:
        try:
            assert caller.stdout.readline() == b"\n"
            started = psutil.Process(caller.pid).children()
            assert len(started) == 2 and list(scratch.iterdir())
        finally:
            caller.kill()
    deadline = time.monotonic() + 60
    for process in started:
        with contextlib.suppress(psutil.NoSuchProcess):
            while process.status() != psutil.STATUS_ZOMBIE:
                assert time.monotonic() < deadline
                time.sleep(0.01)
