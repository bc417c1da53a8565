"""A process exits normally while a daemon thread is still destroying an iterator."""

import platform
import subprocess
import sys

import pytest

pytestmark = pytest.mark.usefixtures("preloaded_python")

# The iterator's prefetch thread opens a pipe that gets a writer only during interpreter shutdown. Destroying the
# iterator waits for that thread, and then frees functions whose stack traces need the interpreter lock.
PROGRAM = """
import functools, gc, os, sys, threading, time
import tensorflow as tf
from tfdist_ext import compat
from tfdist_ext.data import held_iterator

pipe = os.path.join(sys.argv[1], "pipe")
os.mkfifo(pipe)
if sys.argv[2] == "False":
    held_iterator.DaemonThread = functools.partial(threading.Thread, daemon=True)
held = None
while held is None or held.is_closed:  # An iterator may be canceled before it opens the pipe.
    paths = tf.data.Dataset.from_tensor_slices([os.devnull, pipe])
    held = held_iterator.HeldIterator(compat.iterate_on_devices(paths.map(tf.io.read_file), ["/device:CPU:0"]))
    held.iterator.get_next()
    gc.collect()
    held.close()
gc.collect()


class AtShutdown:
    def __del__(self, sys=sys, os=os, sleep=time.sleep, pipe=pipe, seconds=float(sys.argv[3])):
        os.write(1, b"finalizing: %r" % sys.is_finalizing())
        os.open(pipe, os.O_WRONLY)
        sleep(seconds)


sys.modules["at_shutdown"] = AtShutdown()
"""


def run(tmp_path, is_protected, seconds):
    command = [sys.executable, "-c", PROGRAM, tmp_path, str(is_protected), str(seconds)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=180)
    assert done.stdout == "finalizing: True", done.stderr
    return done


def test_the_exit_code_is_0(tmp_path):
    done = run(tmp_path, True, 1)
    assert done.returncode == 0, done.stderr


@pytest.mark.skipif(
    sys.version_info >= (3, 13) or platform.libc_ver()[0] != "glibc", reason="the stack may not be unwound"
)
def test_an_ordinary_daemon_thread_aborts_the_process(tmp_path):
    assert run(tmp_path, False, 60).returncode < 0
