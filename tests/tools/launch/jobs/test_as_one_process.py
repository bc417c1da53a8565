"""A job that reads like one process, with tasks that do not import TensorFlow."""

import contextlib
import os
import re
import signal
import subprocess
import sys
import termios
import textwrap

import pytest

from tests.tools.launch.commands.test_run import PREAMBLE, signals_of_a_terminal  # noqa: F401

pytestmark = pytest.mark.processes
LAUNCHER = """
import functools, pathlib, sys
from tfdist_ext._src.cluster import environment
from tfdist_ext._src.tools.launch.jobs.local_hosts import LocalHosts
from tfdist_ext._src.tools.launch.jobs.local_job import LocalJob
from tfdist_ext._src.tools.launch.jobs.plan import JobShape
from tfdist_ext._src.tools.launch.supervision import elastic_supervisor as elastic, exit_order, messages, supervisor

# The tasks' exits end these waits.
exit_order.WAIT_SECONDS = messages.HOLD_SECONDS = 60
shape, job = JobShape(num_workers=3), LocalJob(environment.inherited(), "s" * 16)
command = [sys.executable, "task.py"]
options = dict(rules=supervisor.Rules(), log_dir=pathlib.Path("."), as_one_process=True)
if "elastic" in sys.argv:
    sys.exit(elastic.ElasticSupervisor(
        command, LocalHosts(command, job, shape), shape=shape, bounds=elastic.WorkerRange(1, 3),
        restart_rules=supervisor.RestartRules(), **options,
    ).run())
sys.exit(supervisor.Supervisor(command, functools.partial(job.plan, shape), **options).run())
"""
HELPERS = """
leads = task == "worker:0"
def touch(path):
    open(path, "w").close()
def await_exit(path):
    await_file(path)
    while os.path.exists(f"/proc/{open(path).read() or 'self'}"):
        threading.Event().wait(0.01)
def note_pid(path):
    with open(path, "w") as file:
        file.write(str(os.getpid()))
def lose_peer():
    note_pid(task)
    os.write(2, b"Traceback (most recent call last):\\n  File x\\ntfdist_ext.errors.PeerLostError: lost\\n")
    sys.exit(1)
"""


@pytest.fixture
def start(tmp_path):
    with contextlib.ExitStack() as stack:

        def start(body, *arguments, **streams):
            (tmp_path / "task.py").write_text(PREAMBLE + HELPERS + textwrap.dedent(body))
            streams = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE) | streams
            process = subprocess.Popen([sys.executable, "-c", LAUNCHER, *arguments], cwd=tmp_path, **streams)
            stack.enter_context(process)
            stack.callback(process.kill)
            return process

        yield start


def finish(process, text=None):
    output, errors = process.communicate(text, timeout=120)
    return process.returncode, output.decode(), (errors or b"").decode()


@pytest.mark.full
def test_the_leaders_streams_are_unchanged_and_the_others_add_what_it_lacks(start, tmp_path):
    job = start("""
        print("\\x1b[1m1/2\\b\\b\\r2/2", task, input("name? ") if leads else "", end="")
        print("\\r10%\\r20%", "" if leads else task, file=sys.stderr)
        print("everywhere, pid", os.getpid(), file=sys.stderr)
        if not leads:
            print("on the others", file=sys.stderr)
    """)
    code, output, errors = finish(job, b"Ada\n")
    assert (code, output) == (0, "name? \x1b[1m1/2\b\b\r2/2 worker:0 Ada")
    assert re.fullmatch(r"\r10%\r20% \neverywhere, pid \d+\n\[worker:[12]\] on the others\n", errors)
    assert "2/2 worker:1" in (tmp_path / "worker-1.log").read_text()


@pytest.mark.full
def test_all_tasks_read_the_same_input_and_leave_what_the_script_does_not_read(start, tmp_path):
    job = start("""
        from tfdist_ext._src.tools.scripts import standard_input
        standard_input.share()
        with open(task, "w") as file:
            json.dump([input(), len(sys.stdin.read()), sys.stdin.read()], file)
    """)
    assert finish(job, b"Ada\n" + b"x" * 200_000) == (0, "", "")
    assert [(tmp_path / f"worker:{index}").read_text() for index in range(3)] == ['["Ada", 200000, ""]'] * 3
    (tmp_path / "lines").write_text("unread")
    with (tmp_path / "lines").open("rb", buffering=0) as lines:
        job = start(
            "from tfdist_ext._src.tools.scripts import standard_input; standard_input.share()", stdin=lines
        )
        assert (finish(job), lines.read()) == ((0, "", ""), b"unread")


def test_the_leader_sees_the_terminal_and_its_prompt_appears_before_the_answer(start):
    terminal, inner = os.openpty()
    termios.tcsetwinsize(inner, (30, 111))
    body = """
        from tfdist_ext._src.tools.scripts import standard_input
        standard_input.share()
        if leads:
            print("size", os.get_terminal_size(1).columns, sys.stderr.isatty() and sys.stdin.isatty())
        name = input("name? ")
        assert name == "Ada"
        print("hello", name)
    """
    job = start(body, stdin=inner, stdout=inner, stderr=inner)
    os.close(inner)
    with open(terminal, "r+b", buffering=0) as user:
        seen = b""
        while not seen.endswith(b"name? "):
            seen += user.read(100)
        user.write(b"Ada\n")
        with contextlib.suppress(OSError):
            while piece := user.read(100):
                seen += piece
    assert (job.wait(120), seen) == (0, b"size 111 True\r\nname? Ada\r\nhello Ada\r\n")


@pytest.mark.parametrize(("argument", "code", "text"), [("3", 3, ""), ("'no data'", 1, "no data\n")])
def test_the_leaders_exit_counts_even_if_its_victims_exit_first(start, argument, code, text):
    job = start(f"""
        if not leads:
            lose_peer()
        await_exit("worker:1"), await_exit("worker:2")
        sys.exit({argument})
    """)
    assert finish(job) == (code, "", text)


@pytest.mark.full
def test_an_error_on_all_workers_is_the_leaders_traceback(start, tmp_path):
    job = start("""
        await_exit("worker:1") if leads else note_pid(task)
        raise ValueError(task)
    """)
    code, _, errors = finish(job)
    assert (code, errors.count("Traceback"), errors.splitlines()[-1]) == (1, 1, "ValueError: worker:0")
    assert "[" not in errors


@pytest.mark.full
@pytest.mark.parametrize(
    ("failure", "code", "last"),
    [
        ("raise ValueError('bad')", 1, "[worker:2] ValueError: bad"),
        ("sys.exit('no data')", 1, "[worker:2] no data"),
        ("os.kill(os.getpid(), 9)", 137, "[tfdist-ext] first failure: worker:2 was killed by SIGKILL"),
    ],
)
def test_the_failure_of_another_worker_is_last_and_its_victims_are_silent(start, failure, code, last):
    job = start(f"""
        if task != "worker:2":
            lose_peer()
        await_exit("worker:0")
        {failure}
    """)
    result, _, errors = finish(job)
    assert (result, errors.splitlines()[-1], errors.count(last)) == (code, last, 1)
    assert "PeerLostError" not in errors


def test_another_workers_error_is_shown_if_the_leader_only_exits(start):
    job = start("""
        if task == "worker:1":
            note_pid(task)
            raise ValueError("bad")
        await_exit("worker:1")
        sys.exit(4) if leads else stay()
    """)
    code, _, errors = finish(job)
    assert (code, errors.splitlines()[-1]) == (4, "[worker:1] ValueError: bad")


def test_a_lost_peer_is_shown_once_if_nothing_explains_it(start):
    code, _, errors = finish(start("lose_peer()"))
    assert (code, errors.count("PeerLostError")) == (1, 1) and errors.endswith("PeerLostError: lost\n")


def test_a_reader_that_leaves_ends_the_job(start):
    job = start("""
        while leads:
            print("line")
        stay()
    """)
    assert job.stdout.readline() == b"line\n"
    job.stdout.close()
    errors = job.stderr.read().decode()
    assert job.wait(120) in (1, 120) and "BrokenPipeError" in errors and "tfdist-ext" not in errors


def test_ctrl_c_gives_the_leaders_traceback_only(start):
    job = start("""
        touch(task)
        if leads:
            await_file("worker:1"), await_file("worker:2")
            print("ready")
        stay()
    """)
    assert job.stdout.readline() == b"ready\n"
    job.send_signal(signal.SIGINT)
    code, _, errors = finish(job)
    assert (code, errors.count("Traceback"), errors.splitlines()[-1]) == (130, 1, "KeyboardInterrupt")
    assert "[worker" not in errors and "tfdist-ext" not in errors


def test_the_output_follows_an_elastic_leader(start):
    body = """
        from tfdist_ext._src.cluster.lifecycle import elastic_launch
        elastic_launch.announce("regroup")
        if leads and not os.path.exists("first"):
            touch("first")
            print("from the first leader")
            os.kill(os.getpid(), 9)
        print("hidden")
        if leads:
            touch("restarted")
        if task == "worker:1":
            await_file("restarted")
            elastic_launch.announce_leadership()
            print("from the second leader")
            touch("done")
        await_file("done")
    """
    code, output, errors = finish(start(body, "elastic"))
    assert (code, output) == (0, "from the first leader\nfrom the second leader\n")
    assert "worker:0 was killed by SIGKILL; restarting it alone" in errors
