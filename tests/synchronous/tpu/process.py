"""A process with eight emulated cores that runs test functions, one after another, until its connection closes."""

import contextlib
import inspect
import multiprocessing.connection
import subprocess
import sys
import traceback

import cloudpickle
import pytest

from tests.support import preloaded
from tests.support import tpu_emulator as emulator


class EmulatedProcess:
    """The side of pytest. The process starts on first use, and again after a crash."""

    def __init__(self):
        self._process = self._connection = None

    def run(self, item: pytest.Function) -> None:
        """Calls a test with copies of its arguments, and fails or skips as it does."""
        if self._process is None:
            self._connection, theirs = multiprocessing.Pipe()
            with theirs, preloaded.everywhere():
                command = [sys.executable, "-m", __name__, str(theirs.fileno())]
                self._process = subprocess.Popen(
                    command, pass_fds=[theirs.fileno()], cwd=item.config.rootpath
                )
        arguments = {name: item.funcargs[name] for name in inspect.signature(item.function).parameters}
        request = cloudpickle.dumps((item.function, arguments))
        try:
            self._connection.send((str(item.path), item.module.__name__, request))
            outcome, text = self._connection.recv()
        except (EOFError, ConnectionError):
            outcome, text = "failed", f"The emulated process exited with {self._process.wait()}."
            self.close()
        if outcome == "skipped":
            pytest.skip(text)
        if outcome == "failed":
            pytest.fail(text, pytrace=False)

    def close(self) -> None:
        """Kills the process."""
        if self._process is not None:
            self._connection.close()
            self._process.kill()
            self._process.wait()
            self._process = None


def _call(path, module, request):
    import keras

    if module not in sys.modules:
        # Collection imports the file with pytest's detailed assertions.
        with contextlib.redirect_stdout(None):
            pytest.main(
                [
                    path,
                    "--collect-only",
                    "--noconftest",
                    "--capture=no",
                    "-p",
                    "no:terminal",
                    "-o",
                    "addopts=",
                ]
            )
    function, arguments = cloudpickle.loads(request)
    keras.backend.clear_session(free_memory=False)
    keras.utils.set_random_seed(7)
    emulator.compilations.clear()
    with pytest.MonkeyPatch.context() as patch:
        function(**arguments | ({"monkeypatch": patch} if "monkeypatch" in arguments else {}))


def _serve(connection):
    emulator.install(8)
    with contextlib.suppress(EOFError):
        while request := connection.recv():
            try:
                _call(*request)
                result = "passed", ""
            except pytest.skip.Exception as skipped:
                result = "skipped", skipped.msg
            except (Exception, pytest.fail.Exception, SystemExit):
                result = "failed", traceback.format_exc()
            sys.stdout.flush()
            connection.send(result)


if __name__ == "__main__":
    _serve(multiprocessing.connection.Connection(int(sys.argv[1])))
