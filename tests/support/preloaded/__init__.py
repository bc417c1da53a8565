"""How do the programs that tests start share the seconds that the import of TensorFlow takes?

Under the fixture `preloaded_python` a program hands itself over to a process that has TensorFlow already and forks
(`server.py`): `site/sitecustomize.py` does that before anything else is run. What is left of the program's own process
passes signals on, ends as the other one ends, and takes it along when it is killed. `pid_of` says which one to
stop or to ask for. Tests about what is imported when do without.
"""

import atexit
import contextlib
import functools
import os
import pathlib
import socket
import subprocess
import sys
import tempfile

import pytest

import tfdist_ext
from tfdist_ext._src.cluster import environment

FOLDER = pathlib.Path(__file__).parent
_FORK_SERVER = pathlib.Path(tfdist_ext.__file__).parent / "_src/tools/launch/forks/fork_server.py"
# Programs hash texts differently, as when each is started by itself: what depends on the order of a set shows.
_HASH_SEEDS = ("1", "2")
_SHARED = "PRELOADED_PYTHON_SERVERS"


@contextlib.contextmanager
def everywhere():
    """Python programs that are started within start fast, also those that programs start."""
    site = str(FOLDER / "site")
    path = os.pathsep.join([site, *filter(None, [os.environ.get("PYTHONPATH")])])
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PRELOADED_PYTHON", os.pathsep.join(_servers()))
        patch.setenv("PYTHONPATH", path)
        yield


def share_with_worker_pools():
    """Lets the fork servers of `tfdist_ext.testing` be forks themselves, instead of importing TensorFlow again.

    A test that changes a variable that TensorFlow reads on import still gets a new import.
    """
    # A Bazel target that uses no worker pool does not have this module.
    if (forked_process := sys.modules.get("tfdist_ext._src.tools.testing.forked_process")) is None:
        return

    def read_on_import(variables):
        names = [name for name in variables if name.startswith(forked_process._READ_AT_IMPORT)]
        return {name: variables[name] for name in names if name != "PYTHONHASHSEED"}

    start, usual = forked_process._start, read_on_import(forked_process._environment())

    def start_preloaded(variables):
        if variables["PYTHONHASHSEED"] in _HASH_SEEDS and read_on_import(variables) == usual:
            server = _servers()[_HASH_SEEDS.index(variables["PYTHONHASHSEED"])]
            variables = {**variables, "PRELOADED_FORK_SERVER": server}
        return start(variables)

    forked_process._start = start_preloaded


def pid_of(process):
    """Returns the number of the process that runs a program, which another one may have forked for the one started."""
    for server in _servers():
        with contextlib.suppress(FileNotFoundError):
            return int(pathlib.Path(f"{server}-{process}").read_text())
    return process


def share_with_children():
    """Starts the fork servers and lets pytest-xdist workers use them instead of starting their own."""
    os.environ[_SHARED] = os.pathsep.join(_servers())


@functools.cache
def _servers():
    """Starts the processes that fork, and returns the paths of their sockets; they end with this process."""
    if _SHARED in os.environ:
        return os.environ[_SHARED].split(os.pathsep)
    folder = tempfile.TemporaryDirectory(prefix="preloaded-")
    atexit.register(folder.cleanup)
    return [_start(os.path.join(folder.name, seed), seed) for seed in _HASH_SEEDS]


def _start(path, hash_seed):
    variables = {
        **environment.inherited(),
        "PYTHONHASHSEED": hash_seed,
        "TF_CPP_MIN_LOG_LEVEL": "3",
        "CUDA_VISIBLE_DEVICES": "-1",
        # NumPy would start threads, and what has threads cannot be forked.
        "OMP_NUM_THREADS": "1",
        "OPENBLAS_NUM_THREADS": "1",
    }
    variables.pop("PYTHONPATH", None)
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as requests:
        requests.bind(path)
        process = subprocess.Popen(
            [sys.executable, FOLDER / "server.py", _FORK_SERVER, str(requests.fileno())],
            env=variables,
            pass_fds=[requests.fileno()],
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            start_new_session=True,
        )
    # It ends when this pipe does, so also when this process is killed.
    atexit.register(process.communicate)
    return path
