"""`--detach` and `tfdist-ext jobs`, with the stand-in for ssh. No task imports TensorFlow."""

import contextlib
import os
import re
import signal
import subprocess
import sys

import psutil
import pytest

from tests.tools.launch.commands.test_run import signals_of_a_terminal  # noqa: F401
from tests.tools.launch.ssh import jobs
from tests.tools.launch.ssh.test_launcher import use_local_hosts

pytestmark = pytest.mark.processes
HOSTS = ["--hosts", "one,two", "--interface", "127.0.0.1", "--copy", "--restart-backoff-seconds", "0"]
# worker:1 fails once after the file of its argument appears.
FAILS_ONCE = """
    import mine
    print("attempt", attempt := os.environ["TFDIST_RESTART_COUNT"], "rate", mine.RATE, flush=True)
    await_file(sys.argv[1])
    if attempt == "0":
        os.kill(os.getpid(), 9) if task == "worker:1" else stay()
    for name in ("model", task):
        with open(name, "w") as file:
            file.write(f"{task} {mine.RATE}")
"""
SAVES = """
    def save(*_):
        time.sleep(0.5)
        open("saved", "w").close()
        sys.exit(143)
    for signum in (signal.SIGINT, signal.SIGTERM):
        signal.signal(signum, save)
    print("ready", flush=True)
    for _ in range(15):
        stay()
"""


class Desk:
    def __init__(self, root, stack):
        self.root, self.project, self._stack = root, root / "project", stack
        (self.project / "src/mine").mkdir(parents=True)
        self.set_rate(1)

    def set_rate(self, rate):
        (self.project / "src/mine/__init__.py").write_text(f"RATE = {rate}")

    def command(self, *arguments, cwd=None):
        command = [sys.executable, "-m", "tfdist_ext", *map(str, arguments)]
        job = jobs.Job(subprocess.Popen(command, cwd=cwd or self.project, **jobs.OUTPUT))
        return self._stack.enter_context(contextlib.closing(job))

    def run(self, body, *flags, arguments=()):
        jobs.write_script(self.project / "task.py", body)
        return self.command("run", *HOSTS, *flags, "--", "python", "task.py", *arguments)

    def processes(self):
        found = []
        for process in psutil.process_iter():
            with contextlib.suppress(psutil.Error):
                found += [process] * process.environ().get("HOME", "").startswith(str(self.root))
        return found


@pytest.fixture
def desk(tmp_path, monkeypatch):
    use_local_hosts(tmp_path, monkeypatch)
    with contextlib.ExitStack() as stack:
        desk = Desk(tmp_path, stack)
        try:
            yield desk
            stack.close()
            jobs.wait_until(lambda: not desk.processes(), lambda: [one.cmdline() for one in desk.processes()])
        finally:
            for process in desk.processes():
                process.kill()


def id_of(job):
    return re.search(r"jobs follow one (\S+)", job.wait().text)[1]


def test_a_detached_job_restarts_with_its_own_code_and_is_followed_from_elsewhere(desk, tmp_path):
    flags = ["--detach", "--max-restarts", "1", "--log-dir", desk.project / "logs"]
    job = id_of(desk.run(FAILS_ONCE, *flags, arguments=[tmp_path / "go"]))
    desk.set_rate(2)
    (elsewhere := tmp_path / "elsewhere").mkdir()
    following = desk.command("jobs", "follow", "one", cwd=elsewhere)
    following.until("attempt 0", 2)
    (tmp_path / "go").touch()
    assert following.wait().text.count("attempt 1 rate 1") == 2 and job in following.lines[0]
    assert sorted(os.listdir(elsewhere)) == ["logs", "model", "worker:0", "worker:1"]
    assert (elsewhere / "model").read_text() == "worker:0 1"
    assert "attempt 1" in (elsewhere / "logs/worker-1.log").read_text()
    assert sorted(os.listdir(desk.project)) == ["src", "task.py"]


@pytest.mark.full
@pytest.mark.parametrize("flags", [["--detach"], []], ids=["detached", "attached"])
def test_two_experiments_run_at_once(desk, tmp_path, flags):
    running = []
    for rate in (1, 2):
        desk.set_rate(rate)
        job = desk.run(FAILS_ONCE, *flags, "--max-restarts", "1", arguments=[tmp_path / str(rate)])
        running.append(desk.command("jobs", "follow", "one", id_of(job)) if flags else job)
        running[-1].until("attempt 0", 2)
    for rate, job in enumerate(running, 1):
        (tmp_path / str(rate)).touch()
        assert job.wait().text.count(f"attempt 1 rate {rate}") == 2
    models = [desk.project / "model", *desk.project.glob("results-*/model")]
    assert [path.read_text() for path in models] == ["worker:0 1", "worker:0 2"]


@pytest.mark.full
@pytest.mark.parametrize("flags", [["--detach"], []], ids=["detached", "attached"])
def test_a_job_is_listed_stopped_fetched_and_removed(desk, flags):
    launcher = desk.run(SAVES, *flags)
    watching = desk.command("jobs", "follow", "one", id_of(launcher)) if flags else launcher
    watching.until("ready", 2)
    if flags:
        watching.process.send_signal(signal.SIGINT)
        watching.wait(130)
    job, *cells = desk.command("jobs", "list", "one").wait().lines[1].split()
    assert cells[:2] == ["running", "one,two"] and cells[-2:] == ["python", "task.py"]
    for action in ("fetch", "remove"):
        assert "jobs" in desk.command("jobs", action, "one", job).wait(2).text
    assert desk.command("jobs", "stop", "one", job).wait().lines[-1].endswith("has ended: stopped")
    if flags:
        assert "not fetched (saved)" in desk.command("jobs", "remove", "one", job).wait(2).text
        desk.command("jobs", "fetch", "one").wait()
    launcher.wait(0 if flags else 130)
    assert (desk.project / "saved").exists()
    desk.command("jobs", "remove", "one", job).wait()
    assert not [path for path in desk.root.glob("hosts/*/.local/state/tfdist-ext/*/**/*") if path.is_file()]
    assert "has no job" in desk.command("jobs", "follow", "one", job).wait(2).text


@pytest.mark.full
@pytest.mark.parametrize("signum", [signal.SIGHUP, signal.SIGKILL])
def test_tasks_save_when_the_terminal_or_the_launcher_is_lost(desk, signum):
    job = desk.run(SAVES, "--grace-seconds", "0")
    job.until("ready", 2)
    for _ in range(2):
        job.process.send_signal(signum)
    job.wait(129 if signum == signal.SIGHUP else -signum)
    desk.run("assert os.path.exists('saved')").wait()
    assert (desk.project / "saved").exists()


@pytest.mark.full
def test_a_killed_supervisor_leaves_a_save_and_no_process(desk):
    following = desk.command("jobs", "follow", "one", id_of(desk.run(SAVES, "--detach")))
    following.until("ready", 2)
    (supervisor,) = [one for one in desk.processes() if "detached.main" in " ".join(one.cmdline())]
    supervisor.kill()
    assert "was interrupted" in following.wait(137).text and (desk.project / "saved").exists()


@pytest.mark.full
def test_a_detached_job_without_a_copy_runs_in_place_and_reports_its_failure(desk):
    jobs.write_script(desk.project / "task.py", "sys.exit(3) if task == 'worker:1' else stay()")
    job = id_of(desk.command("run", *HOSTS[:4], "--detach", "--", "python", "task.py"))
    assert "worker:1 ended with exit code 3" in desk.command("jobs", "follow", "one", job).wait(3).text


@pytest.mark.full
def test_the_check_names_missing_imports(desk):
    body = "import mine, no_such_library.a\ntry:\n    import optional\nexcept ImportError:\n    pass"
    assert (
        "two  cannot import no_such_library, which" in desk.run(body, "--python", sys.executable).wait(2).text
    )


@pytest.mark.full
def test_an_installed_copy_of_the_project_never_hides_the_snapshot(desk, tmp_path):
    (site := tmp_path / "site").mkdir()
    installed = {
        "other.py": "RATE = 0",
        "a-1.dist-info/direct_url.json": '{"dir_info": {}}',
        "a-1.dist-info/top_level.txt": "other",
    }
    own = {"lib/other.py": "RATE = 3", "lib/types.py": "raise SystemExit(1)"}
    for root, files in ((site, installed), (desk.project, own)):
        for name, text in files.items():
            (root / name).parent.mkdir(exist_ok=True)
            (root / name).write_text(text)
    (python := tmp_path / "python").write_text(
        f'#!/bin/sh\nPYTHONPATH="{site}:$PYTHONPATH" exec "{sys.executable}" "$@"'
    )
    python.chmod(0o755)
    assert (
        desk.run("import other; print('rate', other.RATE)", "--python", python).wait().text.count("rate 3")
        == 2
    )


@pytest.mark.full
def test_the_default_job_is_the_latest_of_this_directory_that_has_started(desk, tmp_path):
    own = id_of(desk.run("", "--detach"))
    desk.command("jobs", "follow", "one").wait()
    desk.run("import no_such_library").wait(2)
    desk.run("", "--project", "other").wait()
    assert own in desk.command("jobs", "follow", "one").wait().lines[0]
    assert "not started" in desk.command("jobs", "list", "one").wait().text
    assert "not the ID" in desk.command("jobs", "remove", "one", "").wait(2).text
