"""`--hosts` without root: a stand-in for ssh runs the remote shell on this machine. No task imports TensorFlow."""

import contextlib
import json
import os
import signal
import subprocess
import sys
import termios

import pytest

from tests.tools.launch.commands.test_run import is_running, signals_of_a_terminal  # noqa: F401
from tests.tools.launch.ssh import jobs

pytestmark = pytest.mark.processes
# Like a login, it prints a greeting, drops the caller's variables and outlives ssh. A file makes a host refuse once.
SSH = """#!/bin/sh
while [ "$1" != -- ]; do shift; done
home="$(dirname "$0")/$2"
[ -d "$home" ] || { echo "ssh: connect to host $2 port 22: Connection refused" >&2; exit 255; }
rm "$home/busy" 2> /dev/null && { echo "kex_exchange_identification: Connection closed" >&2; exit 255; }
cd "$home" && echo "Welcome to $2"
exec env -i HOME="$home" TMPDIR="$home" PATH=/usr/bin:/bin PYTHONPATH="$PYTHONPATH" setsid -w sh -c "$3"
"""
# `train` without its import of TensorFlow.
AS_ONE_PROCESS = """
import sys
from tfdist_ext._src.tools.launch.commands import run
parser = run._parser()
sys.exit(run.launch(parser, *run.parse_with_command(parser, sys.argv[1:]), {}, as_one_process=True))
"""
HOSTS = ["--hosts", "one,two:2", "--interface", "127.0.0.1"]


def use_local_hosts(tmp_path, monkeypatch):
    for name in ("one", "two"):
        (tmp_path / "hosts" / name).mkdir(parents=True)
    (tmp_path / "hosts/ssh").write_text(SSH)
    (tmp_path / "hosts/ssh").chmod(0o755)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "hosts/desk"))
    monkeypatch.setenv("PATH", f"{tmp_path / 'hosts'}{os.pathsep}{os.environ['PATH']}")


@pytest.fixture
def start(tmp_path, monkeypatch):
    use_local_hosts(tmp_path, monkeypatch)
    with contextlib.ExitStack() as stack:

        def start(body, *flags, arguments=(), as_one_process=False, **streams):
            jobs.write_script(tmp_path / "task.py", body)
            launcher = ["-c", AS_ONE_PROCESS] if as_one_process else ["-m", "tfdist_ext", "run"]
            command = [sys.executable, *launcher, *HOSTS, *flags, "--", "python", "task.py", *arguments]
            process = subprocess.Popen(command, cwd=tmp_path, **jobs.OUTPUT | streams)
            job = process if "stdout" in streams else jobs.Job(process)
            stack.callback(process.wait)
            stack.callback(process.kill)
            return job

        yield start
    jobs.wait_until(lambda: not list(tmp_path.glob("hosts/*/tfdist_ext-*")))


def test_tasks_get_their_arguments_variables_and_share_of_the_host(start, tmp_path, monkeypatch):
    monkeypatch.setenv("PASSED", "a 'b' $HOME")
    monkeypatch.setenv("KEPT_HERE", "1")
    (tmp_path / "hosts/two/busy").touch()
    arguments = ["a b", "$(touch x)", "'\"\\", "`y`;", "", "\n", "é", "*"]
    body = """
        print(json.dumps({"argv": sys.argv[1:], "prefix": sys.prefix, **os.environ}))
        os.makedirs(records := os.environ["TFDIST_EXT_REPORT"] + "/other", exist_ok=True)
        with open(f"{records}/{task}", "w") as file:
            file.write(task)
        open(task, "w").close()
        for other in ("ps:0", "worker:0", "worker:1", "worker:2"):
            await_file(other)
    """
    flags = [
        "--env",
        "PASSED",
        "--env",
        "GIVEN=a=b",
        "--threads",
        "6",
        "--log-dir",
        "logs",
        "--report",
        "report",
    ]
    job = start(
        body, *flags, "--ps", "1", "--chief", "--peer-timeout-seconds", "7", arguments=arguments
    ).wait()
    seen = {
        line[1:].partition("]")[0]: json.loads(line.partition("] ")[2]) for line in job.lines if "] {" in line
    }
    assert len(seen) == 5
    for task, own in seen.items():
        assert (own["argv"], own["prefix"]) == (arguments, sys.prefix)
        assert (own["PASSED"], own["GIVEN"], "KEPT_HERE" in own) == ("a 'b' $HOME", "a=b", False)
        assert ("TFDIST_EXT_TRUSTED_NETWORK" in own, own["TFDIST_EXT_PEER_TIMEOUT_SECONDS"]) == (False, "7.0")
        assert own["TFDIST_EXT_CLUSTER_SECRET"] == seen["chief:0"]["TFDIST_EXT_CLUSTER_SECRET"]
        host, threads = ("two", "3") if task in ("worker:1", "worker:2") else ("one", "2")
        assert (os.path.basename(own["HOME"]), own["TF_NUM_INTRAOP_THREADS"]) == (host, threads)
    assert json.loads((tmp_path / "logs/chief-0.log").read_text()) == seen["chief:0"]
    assert (tmp_path / "report/other/chief:0").read_text() == "chief:0"
    assert job.lines[-1] == f"[tfdist-ext] the results are in one:{tmp_path}"


@pytest.mark.full
def test_a_trusted_network_is_not_protected_and_settings_apply_to_each_host(start, tmp_path):
    body = "print(sorted(name for name in os.environ if 'TRUST' in name or 'PROTECT' in name))"
    job = start(body, "--ps", "1", "--chief", "--trusted-network").wait()
    assert "[chief:0] ['TFDIST_EXT_TRUSTED_NETWORK']" in job.lines
    settings = {"format": 2, "settings": {"num_workers": 2, "bucket_bytes": 1024}}
    (tmp_path / "tuned.json").write_text(json.dumps(settings))
    job = start("print(os.environ['TFDIST_EXT_BUCKET_BYTES'])", "--settings", "tuned.json").wait()
    assert job.text.count("] 1024") == 4
    (tmp_path / "tuned.json").write_text(json.dumps({**settings, "num_cpus": 2}))  # Measured on one host.
    job = start("print(os.environ.get('TFDIST_EXT_BUCKET_BYTES'))", "--settings", "tuned.json").wait()
    assert job.text.count("] None") == 4 and job.text.count("ignoring the tuned `bucket_bytes`") == 1


@pytest.mark.full
def test_a_failure_stops_the_others_and_the_job_restarts_on_new_ports(start):
    body = """
        print("cluster", config["cluster"])
        if task == "worker:2":
            sys.exit("bad data")
        stay()
    """
    job = start(body, "--max-restarts", "1", "--restart-backoff-seconds", "0").wait(1)
    assert len({line for line in job.lines if line.startswith("[worker:2] cluster")}) == 2
    assert job.lines[-1] == "[worker:2] bad data"


@pytest.mark.full
@pytest.mark.parametrize("signum", [signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGKILL])
def test_no_task_outlives_the_launcher(start, signum):
    # Under `nohup` or in a background shell, the launcher would inherit these signals as ignored.
    before = {one: signal.signal(one, signal.SIG_DFL) for one in (signal.SIGINT, signal.SIGHUP)}
    try:
        job = start(jobs.STAYS)
    finally:
        for one, handler in before.items():
            signal.signal(one, handler)
    pids = job.pids(3)
    job.process.send_signal(signum)
    job.wait(-signum if signum == signal.SIGKILL else 128 + signum)
    jobs.wait_until(lambda: not any(map(is_running, pids)))


@pytest.mark.full
def test_one_table_names_all_hosts_that_are_not_ready(start, tmp_path):
    for name in ("one/work", "two/work", "three/work", "four"):
        (tmp_path / "hosts" / name).mkdir(parents=True)
    for name, text in [(".", "RATE = 1"), ("hosts/one/work", "RATE = 1"), ("hosts/two/work", "RATE = 2")]:
        jobs.write_script(tmp_path / name / "task.py", "import rates")
        (tmp_path / name / "rates.py").write_text(text)
    job = start("import rates", "--hosts", "one,two,three,four,five", "--directory", "~/work").wait(2)
    expected = [
        "4 of 5 hosts",
        "two    has a different rates.py",
        "three  has no task.py",
        "four   has no directory",
    ]
    for line, text in zip(job.lines, [*expected, "five   ssh: connect to host five"], strict=True):
        assert text in line
    assert "--python" in start("", "--python", "/no such/python").wait(2).lines[-1]
    start("", "--hosts", "one,five").wait(83)


@pytest.mark.full
def test_all_tasks_read_the_same_input_and_leave_what_the_script_does_not_read(start, tmp_path):
    (tmp_path / "input").write_text("x" * 100_000 + "\nlast")
    reads = """
        from tfdist_ext._src.tools.scripts import standard_input
        standard_input.share()
        assert (len(input()), sys.stdin.read()) == (100_000, "last")
        print("read")
    """
    with (tmp_path / "input").open("rb", buffering=0) as source:
        start("", as_one_process=True, stdin=source).wait()
        assert source.tell() == 0
        assert start(reads, as_one_process=True, stdin=source).wait().lines.count("read") == 1


@pytest.mark.full
def test_the_leader_sees_the_terminal(start):
    ours, theirs = os.openpty()
    termios.tcsetwinsize(theirs, (31, 97))
    body = "print('size', *os.get_terminal_size()) if task == 'worker:0' else print(sys.stdout.isatty())"
    with open(ours, "rb", buffering=0) as screen, open(theirs, "wb") as terminal:
        assert (
            start(body, as_one_process=True, stdout=terminal, stderr=terminal).wait(jobs.DEADLINE_SECONDS)
            == 0
        )
        assert b"size 97 31" in screen.read(4096)


@pytest.mark.full
def test_a_reader_that_leaves_ends_the_job(start):
    body = "while task == 'worker:0': print('line')\nstay()"
    process = start(body, as_one_process=True, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL)
    assert process.stdout.readline() == "line\n"
    process.stdout.close()
    assert process.wait(jobs.DEADLINE_SECONDS) != 0


@pytest.mark.full
@pytest.mark.parametrize("name", ["localhost", "127.0.0.1"])
def test_this_machine_needs_no_ssh(start, tmp_path, name):
    job = start("print(os.getcwd())", "--hosts", f"{name}:2").wait()
    assert job.text.count(f"] {tmp_path}") == 2
