"""Tasks exit with the codes of the outcome rule, and their exit handlers know the code."""

import os
import subprocess
import sys

import pytest

from tfdist_ext._src.cluster.lifecycle import outcome

pytestmark = pytest.mark.processes
PROGRAM = """
import atexit, contextlib, sys, threading
from sys import exit as leave
from tfdist_ext import errors
from tfdist_ext._src.base import process_exit
from tfdist_ext._src.cluster.lifecycle import task_exit
task_exit.watch()
atexit.register(lambda: print(process_exit.code()))
"""


@pytest.mark.ci_cases("raise errors.PeerLostError('the cause')-20-1")
@pytest.mark.parametrize(
    ("ending", "free_restarts", "expected"),
    [
        ("sys.exit(3)", "", 3),
        ("raise SystemExit('a message')", "", 1),
        ("leave(6)", "", 6),
        ("exit(-1)", "", 255),
        ("try:\n  sys.exit(4)\nexcept SystemExit as caught:\n  assert caught.code == 4", "", 0),
        ("threading.Thread(target=sys.exit, args=[5]).start()", "", 0),
        ("raise errors.CollectiveTimeoutError('the cause')", "", 1),
        ("raise errors.StartupTimeoutError('the cause')", "", 83),
        ("raise errors.PeerLostError('the cause')", "", 84),
        ("raise errors.ParameterServerLostError('the cause')", outcome.MAX_FREE_RESTARTS - 1, 84),
        ("raise errors.PeerLostError('the cause')", outcome.MAX_FREE_RESTARTS, 1),
    ],
)
def test_exit_handlers_know_the_exit_code(ending, free_restarts, expected):
    variables = {**os.environ, "TFDIST_EXT_FREE_RESTARTS": str(free_restarts)}
    command = [sys.executable, "-c", PROGRAM + ending]
    ended = subprocess.run(command, env=variables, capture_output=True, text=True, timeout=120)
    assert (ended.returncode, int(ended.stdout)) == (expected, expected), ended.stderr
    assert ended.stderr.count("Error: the cause") == ending.count("the cause")


@pytest.mark.full
@pytest.mark.parametrize(
    ("ending", "expected"), [("sys.exit(143)", 1), ("raise errors.PeerLostError('')", 84)]
)
def test_a_failed_save_is_a_failure_unless_a_peer_was_lost(preloaded_python, ending, expected):
    save = "from tfdist_ext._src.checkpoint.workers import background\n"
    save += "background.BackgroundWriter(0).submit(lambda: 1 / 0)\n"
    ended = subprocess.run([sys.executable, "-c", PROGRAM + save + ending], capture_output=True, timeout=300)
    assert ended.returncode == expected and b"division by zero" in ended.stderr, ended.stderr
