"""A process exits normally while a daemon thread is still destroying an iterator."""

import platform
import signal
import subprocess
import sys

import pytest

pytestmark = [pytest.mark.processes, pytest.mark.usefixtures("preloaded_python")]

# The iterator's prefetch thread opens a pipe that gets a writer only during interpreter shutdown. Destroying the
# iterator waits for that thread, and then frees functions whose stack traces need the interpreter lock.
CLOSING = """
import ctypes, gc, os, sys, threading, time
import tensorflow as tf
from tfdist_ext._src.base import compat
from tfdist_ext._src.data import held_iterator

pipe = os.path.join(sys.argv[1], "pipe")
os.mkfifo(pipe)
if sys.argv[2] == "False":
    held_iterator.DaemonThread.run = threading.Thread.run
    held_iterator.DaemonThread.abandon = lambda self: None
held = None
while held is None or held.is_closed:  # An iterator may be canceled before it opens the pipe.
    paths = tf.data.Dataset.from_tensor_slices([os.devnull, pipe])
    held = held_iterator.HeldIterator(compat.iterate_on_devices(paths.map(tf.io.read_file), ["/device:CPU:0"]))
    held.iterator.get_next()
    gc.collect()
    held.close()
gc.collect()
"""
DURING_SHUTDOWN = """
class AtShutdown:
    def __del__(self, sys=sys, os=os, sleep=time.sleep, pipe=pipe, seconds=float(sys.argv[3])):
        os.write(1, b"finalizing: %r" % sys.is_finalizing())
        os.open(pipe, os.O_WRONLY)
        sleep(seconds)


sys.modules["at_shutdown"] = AtShutdown()
"""
# Exit handlers of C run when the interpreter is gone. These open the pipe, and then give the thread time.
AFTER_SHUTDOWN = """
libc = ctypes.CDLL(None)
libc.strdup.restype = libc.fopen.restype = ctypes.c_void_p
libc["__cxa_atexit"](libc.sleep, ctypes.c_void_p(int(sys.argv[3])), None)
libc["__cxa_atexit"](libc.system, ctypes.c_void_p(libc.strdup(f": > {pipe}".encode())), None)
unclosed = open(os.path.join(sys.argv[1], "python.txt"), "w")
unclosed.write("buffered")
libc.fputs(b"buffered", ctypes.c_void_p(libc.fopen(os.path.join(sys.argv[1], "c.txt").encode(), b"w")))
sys.exit(int(sys.argv[4]))
"""
needs_glibc = pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="needs glibc's exit handlers")


def run_until(ending, *arguments):
    command = [sys.executable, "-c", CLOSING + ending, *map(str, arguments)]
    return subprocess.run(command, capture_output=True, text=True, timeout=180)


def run(tmp_path, is_protected, seconds):
    done = run_until(DURING_SHUTDOWN, tmp_path, is_protected, seconds)
    assert done.stdout == "finalizing: True", done.stderr
    return done


@pytest.mark.full
def test_the_exit_code_is_0(tmp_path):
    done = run(tmp_path, True, 1)
    assert done.returncode == 0, done.stderr


@pytest.mark.skipif(
    sys.version_info >= (3, 13) or platform.libc_ver()[0] != "glibc", reason="the stack may not be unwound"
)
def test_an_ordinary_daemon_thread_aborts_the_process(tmp_path):
    assert run(tmp_path, False, 60).returncode < 0


@pytest.mark.ci_cases("0")
@needs_glibc
@pytest.mark.parametrize("code", [0, 3])
def test_a_thread_that_outlives_the_interpreter_changes_neither_exit_code_nor_files(tmp_path, code):
    done = run_until(AFTER_SHUTDOWN, tmp_path, True, 60, code)
    assert done.returncode == code, done.stderr
    assert [(tmp_path / name).read_text() for name in ("python.txt", "c.txt")] == ["buffered"] * 2


@needs_glibc
@pytest.mark.skipif(sys.version_info >= (3, 12), reason="later versions may block the thread")
def test_an_ordinary_daemon_thread_that_outlives_the_interpreter_crashes(tmp_path):
    assert run_until(AFTER_SHUTDOWN, tmp_path, False, 60, 0).returncode == -signal.SIGSEGV


STILL_OPEN = """
import atexit, functools, os, sys
import tensorflow as tf
from tfdist_ext._src.data.replicas.distributed_dataset import passes_share_state
from tfdist_ext._src.data.replicas.whole_batches import WholePass


class Stuck(map):
    # Like TensorFlow's destructor, it has no frame that would keep the globals alive.
    __del__ = staticmethod(functools.partial(os.read, os.pipe()[0], 1))


cached = tf.data.Dataset.range(1000).cache(os.path.join(sys.argv[1], "cache"))
partial = WholePass(cached, passes_share_state(cached))
next(partial)
assert any(name.endswith(".lockfile") for name in os.listdir(sys.argv[1]))
stuck = WholePass(Stuck(int, "7"), shares_state=False)
atexit.register(lambda: print(next(stuck)))
"""


@pytest.mark.full
def test_an_open_iterator_neither_delays_the_exit_nor_leaves_a_cache_locked(tmp_path):
    done = subprocess.run(
        [sys.executable, "-c", STILL_OPEN, tmp_path], capture_output=True, text=True, timeout=180
    )
    assert (done.returncode, done.stdout) == (0, "7\n"), done.stderr
    assert not list(tmp_path.glob("*.lockfile"))
