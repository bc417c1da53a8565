"""The output of a task that a scheduler started."""

import os
import signal
import subprocess
import sys
import textwrap

import pytest

pytestmark = pytest.mark.processes
PREAMBLE = """
import os, sys, warnings
from tfdist_ext._src.tools.scripts.output import show_once
show_once("worker:1", is_leader=sys.argv[1] == "True")
"""


def run(body, is_leader=False):
    variables = {name: value for name, value in os.environ.items() if name != "TF_CPP_MIN_LOG_LEVEL"}
    command = [sys.executable, "-c", PREAMBLE + textwrap.dedent(body), str(is_leader)]
    done = subprocess.run(
        command, env=variables | {"CUDA_VISIBLE_DEVICES": ""}, capture_output=True, timeout=120
    )
    return done.returncode, done.stdout.decode(), done.stderr.decode()


@pytest.mark.parametrize(
    ("is_leader", "output", "errors"),
    [(True, "3\n", "\r10%\none\ntwo half native"), (False, "", "[worker:1] one\n[worker:1] two half native")],
)
def test_only_the_leader_prints_and_a_crash_loses_nothing(is_leader, output, errors):
    body = """
        print(os.environ["TF_CPP_MIN_LOG_LEVEL"], flush=True)
        print("\\r10%", file=sys.stderr)
        sys.stderr.write("one\\ntwo")
        sys.stderr.write(" half")
        os.write(2, b" native")
        os.kill(os.getpid(), 9)
    """
    assert run(body, is_leader) == (-signal.SIGKILL, output, errors)


def test_warnings_wait_for_the_comparison_and_at_most_until_the_exit():
    body = """
        sys.stderr.start_comparing()
        warnings.warn("shared")
        shared = sys.stderr.warnings()
        warnings.warn("own")
        sys.stderr.release(shared)
        warnings.warn("late")
    """
    lines = [line for line in run(body)[2].splitlines() if "UserWarning" in line]
    assert [(line.split()[0], line.split()[-1]) for line in lines] == [
        ("[worker:1]", "own"),
        ("[worker:1]", "late"),
    ]
