"""`--hosts` from a third host, through a real sshd, on hosts with their own network and disk."""

import contextlib
import ipaddress
import json
import os
import re
import shutil
import signal
import subprocess
import sys
import time

import numpy as np
import pytest

from tests.docs import pages
from tests.support import preloaded, ssh_lab
from tests.tools.launch.commands.test_run import is_running, signals_of_a_terminal  # noqa: F401
from tests.tools.launch.ssh import jobs

pytestmark = [
    pytest.mark.processes,
    pytest.mark.lab,
    pytest.mark.ssh,
    pytest.mark.skipif(ssh_lab.why_not() is not None, reason=f"{ssh_lab.why_not()}"),
    pytest.mark.timeout(1200),
]

_PAGES = "".join((pages.ROOT / name).read_text() for name in ("README.md", "docs/guides/clusters/hosts.md"))
DOCUMENTED = sorted(set(re.findall(r"(?m)^tfdist-ext train --hosts .*", _PAGES)))
PROJECT = "my 'project' $(touch x)"
# The README's script in float64, with dropout and batch normalization. `--pause PATH` waits at step 20 for that file.
SCRIPT = """
import json, os, sys, time

import keras
import numpy as np

keras.config.set_floatx("float64")
keras.config.set_dtype_policy("float64")


class Pause(keras.callbacks.Callback):
    def on_train_batch_end(self, batch, logs=None):
        if "--pause" in sys.argv and int(self.model.optimizer.iterations) >= 20 and not os.path.exists(sys.argv[-1]):
            print("paused", flush=True)
            deadline = time.monotonic() + 600
            while not os.path.exists(sys.argv[-1]) and time.monotonic() < deadline:
                time.sleep(0.1)


x = np.random.normal(size=(512, 8))
y = x.sum(axis=1, keepdims=True)
layers = keras.layers
model = keras.Sequential(
    [keras.Input((8,)), layers.Dense(16, "relu"), layers.BatchNormalization(), layers.Dropout(0.2), layers.Dense(1)]
)
model.compile("adam", "mse")
model.fit(x, y, batch_size=32, epochs=3, validation_split=0.2, verbose=2, callbacks=[Pause()])
model.save("model.keras")
weights = np.concatenate([one.ravel() for one in model.get_weights()]).tolist()
print("RESULT", json.dumps({"updates": int(model.optimizer.iterations), "weights": weights}))
"""


class Site:
    """The hosts `desk`, `one` and `two`. Only the first has the project."""

    def __init__(self, lab, stack):
        self.lab, self._stack, self.project = lab, stack, lab.disk("desk") / PROJECT
        self.project.mkdir()
        (self.project / "train.py").write_text(SCRIPT)

    def start(self, *command, **options):
        job = jobs.Job(self.lab.start("desk", command, PROJECT, **jobs.OUTPUT, **options))
        self._stack.callback(job.close)
        return job

    def train(self, *flags, arguments=()):
        hosts = ["--hosts", "one,two:2", "--copy", "--seed", "1"]
        return self.start("tfdist-ext", "train", *hosts, *flags, "train.py", *map(str, arguments))

    def run(self, body, *flags, arguments=(), **options):
        jobs.write_script(self.project / "task.py", body)
        command = ["--hosts", "one,two", *flags, "--", "python", "task.py", *arguments]
        return self.start("tfdist-ext", "run", *command, **options)

    def tasks(self, host, word="tfdist_ext._src.tools.launch.commands.train"):
        return [pid for pid, command in self.lab.processes(host).items() if word in command]

    def is_idle(self):
        commands = [command for host in ("one", "two") for command in self.lab.processes(host).values()]
        return not any("python" in command[0] or command[0] == "sleep" for command in commands if command)

    def copy_on(self, host):
        (found,) = self.lab.disk(host).glob(".local/state/tfdist-ext/runs/*/*/my *")
        return found


@pytest.fixture
def site():
    with ssh_lab.SshLab(["desk", "one", "two"]) as lab, contextlib.ExitStack() as stack:
        site = Site(lab, stack)
        yield site
        stack.close()
        jobs.wait_until(site.is_idle, lambda: [lab.processes(host) for host in ("one", "two")])


def result_of(job):
    (line,) = [line for line in job.lines if line.startswith("RESULT ")]
    return json.loads(line.removeprefix("RESULT "))


@pytest.fixture(scope="module")
def one_process(tmp_path_factory):
    """The result of the script in plain Keras."""
    program = "import keras, runpy; keras.utils.set_random_seed(1); runpy.run_path('train.py')"
    folder = tmp_path_factory.mktemp("one_process")
    (folder / "train.py").write_text(SCRIPT)
    (folder / "seeded.py").write_text(program)
    with preloaded.everywhere():
        job = jobs.Job(subprocess.Popen([sys.executable, "seeded.py"], cwd=folder, **jobs.OUTPUT))
    with contextlib.closing(job):
        return result_of(job.wait())


def assert_equal(job, one_process):
    result = result_of(job)
    assert result["updates"] == one_process["updates"] == 39
    # Keras computes some terms of Adam and of batch normalization in float32.
    np.testing.assert_allclose(result["weights"], one_process["weights"], rtol=0, atol=1e-6)


def test_a_script_trains_on_two_hosts_and_equals_one_process(site, one_process):
    job = site.train().wait()
    assert_equal(job, one_process)
    assert job.text.count("Epoch 3/3") == 1
    assert (site.project / "model.keras").read_bytes() == (site.copy_on("one") / "model.keras").read_bytes()
    assert sorted(os.listdir(site.project)) == ["model.keras", "train.py"] and site.is_idle()


@pytest.mark.full
def test_a_job_outlasts_a_partition_of_30_seconds(site, one_process, tmp_path):
    job = site.train(arguments=["--pause", tmp_path / "go"])
    job.until("paused")
    for direction in ("in", "out"):
        site.lab.host("two").cut(direction)
    (tmp_path / "go").touch()
    time.sleep(30)
    site.lab.host("two").heal()
    assert_equal(job.wait(), one_process)


@pytest.mark.full
@pytest.mark.parametrize("victim", ["task", "host"])
def test_a_job_resumes_after_a_kill_and_a_second_run_trains_nothing(site, one_process, tmp_path, victim):
    flags = ["--checkpoints", "run-1", "--checkpoint-every", "5", "--max-restarts", "1"]
    job = site.train(*flags, arguments=["--pause", tmp_path / "go"])
    job.until("paused")
    jobs.wait_until(lambda: list(site.copy_on("one").glob("run-1/*/checkpoint")))
    if victim == "task":
        os.kill(site.tasks("two")[0], signal.SIGKILL)
    else:
        site.lab.kill("two")
        site.lab.boot("two")
    (tmp_path / "go").touch()
    assert_equal(job.wait(), one_process)
    assert ("attempt" if victim == "host" else "was killed by SIGKILL") in job.text
    assert ("lost the connection to two" in job.text) == (victim == "host")
    again = site.train(*flags, arguments=["--pause", tmp_path / "go"]).wait()
    assert_equal(again, one_process)
    assert "Epoch 1/3" not in again.text


@pytest.mark.full
@pytest.mark.parametrize("victim", ["task", "host"])
def test_parameter_servers_survive_a_lost_worker(site, tmp_path, victim):
    job = site.train("--ps", "1", arguments=["--pause", tmp_path / "go"])
    job.until("paused")
    assert any("tunnel_proxy" in " ".join(command) for command in site.lab.processes("two").values())
    if victim == "task":
        os.kill(site.tasks("two")[0], signal.SIGKILL)
    else:
        site.lab.host("two").unplug()
        site.lab.kill("two")
    (tmp_path / "go").touch()
    assert result_of(job.wait())["updates"] == 39


@pytest.mark.full
def test_an_elastic_job_finishes_without_a_lost_host(site, one_process, tmp_path):
    job = site.train("--hosts", "one:2,two", "--elastic", "2:3", arguments=["--pause", tmp_path / "go"])
    job.until("paused")
    site.lab.host("two").unplug()
    site.lab.kill("two")
    (tmp_path / "go").touch()
    assert_equal(job.wait(), one_process)
    assert (site.project / "model.keras").exists()


@pytest.mark.full
def test_large_gradients_resume_bit_for_bit_and_survive_a_lost_worker_in_an_elastic_job(site, tmp_path):
    wide = 'layers.Dense(16, "relu"), *(layers.Dense(300, "tanh") for _ in range(4))'
    (site.project / "train.py").write_text(SCRIPT.replace('layers.Dense(16, "relu")', wide))
    hosts = ["--hosts", "one:2,two:2"]
    whole = result_of(site.train(*hosts).wait())
    resuming = [
        "--shares",
        "even",
        "--checkpoints",
        "run-1",
        "--checkpoint-every",
        "5",
        "--max-restarts",
        "1",
    ]
    for name, flags, tolerance in (("resumed", resuming, 0), ("elastic", ["--elastic", "3:4"], 1e-6)):
        job = site.train(*hosts, *flags, arguments=["--pause", tmp_path / name])
        job.until("paused")
        jobs.wait_until(lambda: list(site.lab.disk("one").glob(".local/**/run-1/*/checkpoint")))
        os.kill(site.tasks("two")[0], signal.SIGKILL)
        (tmp_path / name).touch()
        result = result_of(job.wait())
        assert result["updates"] == whole["updates"]
        np.testing.assert_allclose(result["weights"], whole["weights"], rtol=0, atol=tolerance, err_msg=name)


@pytest.mark.full
def test_the_launchers_host_keeps_the_checkpoints_in_its_directory_and_a_second_run_resumes(
    site, one_process
):
    for is_first in (True, False):
        job = site.train("--hosts", "desk,two", "--checkpoints", "run-1").wait()
        assert_equal(job, one_process)
        assert ("Epoch 1/3" in job.text) == is_first
    assert sorted(os.listdir(site.project)) == ["model.keras", "run-1", "train.py"]
    assert sorted(os.listdir(site.copy_on("two") / "run-1/model-1")) == sorted(
        os.listdir(site.project / "run-1/model-1")
    )


@pytest.mark.full
@pytest.mark.parametrize("command", DOCUMENTED)
def test_the_commands_of_the_readme_and_the_guide(site, command):
    (site.project / "train.py").write_text(pages.read(pages.ROOT / "README.md").files["train.py"])
    (site.project / "data").mkdir()
    site.start(*command.split()).wait()
    if "--detach" in command:
        site.start(*re.search(r"(?m)^tfdist-ext jobs follow .*", _PAGES)[0].split()).wait()
    assert (site.project / "model.keras").exists()


@pytest.mark.full
def test_the_tutorial_on_two_hosts(site):
    tutorial = pages.read(pages.ROOT / "docs/tutorial.md")
    for name in ("digits.py", "train.py"):
        (site.project / name).write_text(tutorial.files[name])
    ((command, shown),) = [item for item in tutorial.outputs.items() if "--hosts" in item[0]]
    job = site.start(*command.split()).wait()
    assert pages.missing_lines(shown, job.text) == [], job.text
    assert (site.project / "model.keras").exists()


@pytest.mark.full
def test_checkpoints_of_the_launchers_host_are_not_passed_over(site):
    (site.project / "run-1").mkdir()
    (site.project / "run-1/seed.json").write_text("{}")
    job = site.train("--checkpoints", "run-1").wait(2)
    assert re.search("one  leads the job, but has no run-1.* scp -r run-1 'one:/", job.text)


@pytest.mark.full
def test_stopping_one_job_leaves_the_other_and_no_secret_is_on_a_command_line(site):
    body = "print('secret', os.environ['TFDIST_EXT_CLUSTER_SECRET'])" + jobs.STAYS
    first = site.run(body, "--copy")
    stopped = first.pids(2)
    second = site.run(body, "--copy")
    running = second.pids(2)
    secrets = set(re.findall(r"\] secret (\w+)", first.text + "\n" + second.text))
    commands = str([site.lab.processes(host.name) for host in site.lab.hosts])
    assert len(secrets) == 2 and not any(secret in commands for secret in secrets)
    first.process.send_signal(signal.SIGINT)
    first.wait(130)
    jobs.wait_until(lambda: not any(map(is_running, stopped)))
    assert all(map(is_running, running)) and second.process.poll() is None


@pytest.mark.full
def test_arguments_and_paths_arrive_unchanged(site):
    arguments, python = ["a b", "$(touch x)", "'\"\\", "`y`;", "", "é"], "py $(touch x) 'thon"
    body = "print(json.dumps([os.path.basename(os.getcwd()), *sys.argv[1:]]))"
    for host in ("one", "two"):
        (site.lab.disk(host) / PROJECT).mkdir()
        jobs.write_script(site.lab.disk(host) / PROJECT / "task.py", body)
        (site.lab.disk(host) / python).write_text(f'#!/bin/sh\nexec "{sys.executable}" "$@"\n')
        (site.lab.disk(host) / python).chmod(0o755)
    job = site.run(body, "--python", f"~/{python}", arguments=arguments).wait()
    assert job.text.count(json.dumps([PROJECT, *arguments])) == 2
    assert not list(site.lab.disk("one").parent.rglob("x"))


@pytest.mark.full
def test_host_keys_are_checked_and_the_users_configuration_applies(site):
    keys = site.lab.disk("desk") / ".ssh/known_hosts"
    keys.write_text(known := keys.read_text().replace("*", "one"))
    (keys.parent / "config").write_text("Host alias\n  HostName one\n")
    job = site.run("", "--copy", "--hosts", "alias,two").wait(83)
    assert job.lines[-2:] == [
        "[tfdist-ext] no task was started, because 1 of 2 hosts is not ready:",
        "[tfdist-ext]   two  Host key verification failed. Run `ssh two` once, and check its host key",
    ]
    assert keys.read_text() == known


@pytest.mark.full
def test_an_address_that_a_peer_cannot_reach_is_passed_over_or_reported(site):
    one, two = site.lab.host("one"), site.lab.host("two")
    one.run("ip", "route", "add", "unreachable", two.address)
    job = site.run("print(config['cluster'])", "--copy").wait()
    assert f"[{ipaddress.ip_address(two.address6)}]:" in job.text
    job = site.run("", "--copy", "--interface", "10.77.0.0/16").wait(2)
    assert f"two  cannot be reached at {two.address} from one: no route to host" in job.text


@pytest.mark.full
def test_a_host_that_is_cut_off_for_long_kills_its_tasks(site):
    job = site.run(jobs.STAYS, "--copy")
    pids = job.pids(2)
    site.lab.host("two").unplug()
    assert "lost the connection to two: no response for 135 s" in job.wait(137).text
    jobs.wait_until(lambda: not any(map(is_running, pids)))


@pytest.mark.full
def test_a_new_connection_ends_the_tasks_of_one_that_only_the_launcher_has_lost(site):
    job = site.run(jobs.STAYS, "--copy", "--max-restarts", "1")
    pids = job.pids(2)
    sessions = [pid for pid, command in site.lab.processes("two").items() if "@notty" in " ".join(command)]
    assert sessions
    for pid in sessions:
        os.kill(pid, signal.SIGSTOP)
    os.kill(*site.tasks("desk", "two"), signal.SIGKILL)
    job.pids(4)
    assert not any(map(is_running, pids))


@pytest.mark.full
def test_a_run_of_0_6_0_is_continued(site):
    golden = pages.ROOT / "tests/stored_data/golden/0.6.0/copy"
    shutil.copytree(golden / "copies", site.lab.disk("one") / ".cache/tfdist_ext/copies")
    shutil.copytree(
        golden / "copies/project-bbcec31a",
        site.lab.disk("desk") / "project",
        ignore=shutil.ignore_patterns("run-1", "*.csv"),
    )
    command = "tfdist-ext train --hosts one --copy --seed 1 --checkpoints run-1 train.py".split()
    with contextlib.closing(jobs.Job(site.lab.start("desk", command, "project", **jobs.OUTPUT))) as job:
        assert re.search(r"(?m)^step (\d+)", job.wait().text)[1] == "21"
    expected = json.loads((golden / "uninterrupted.json").read_text())
    np.testing.assert_allclose(result_of(job), expected, rtol=0, atol=1e-9)
    assert len((site.lab.disk("desk") / "project/history.csv").read_text().splitlines()) == 5


@pytest.mark.full
def test_streamed_output_is_complete_on_every_disk(site):
    (site.project / "train.py").write_text(
        "import keras, numpy as np\n"
        "model = keras.Sequential([keras.Input((1,)), keras.layers.Dense(1)])\n"
        "for _ in range(3):\n"
        "    rows = len(model.predict(np.ones((6, 1)), verbose=0))\n"
        "    with open('rows', 'a') as file:\n"
        "        file.write(str(rows))\n"
    )
    site.train().wait()
    assert [(site.copy_on(host) / "rows").read_text() for host in ("one", "two")] == ["666", "666"]


@pytest.mark.full
def test_settings_for_interactive_sessions_do_not_apply(site):
    (site.lab.disk("desk") / ".ssh/config").write_text(
        "ControlMaster auto\nControlPath /run/mux-%h\nRemoteCommand sh -l\n"
        "LocalForward 6006 localhost:6006\nExitOnForwardFailure yes\n"
    )
    first = site.run(jobs.STAYS, "--copy")
    first.pids(2)
    second = site.run(jobs.STAYS, "--copy")
    running = second.pids(2)
    first.process.send_signal(signal.SIGINT)
    first.wait(130)
    assert all(map(is_running, running)) and second.process.poll() is None


@pytest.mark.full
def test_clones_of_one_machine_are_separate_hosts(site):
    (site.lab.disk("two") / ".boot_id").write_text((site.lab.disk("one") / ".boot_id").read_text())
    body = """
        os.readlink = lambda path: "the first namespace"
        from tfdist_ext._src.collectives.transport import bulk
        print("host", bulk.BulkLinks().announcement["host"])
    """
    job = site.run(body, "--copy", "--hosts", "one,two:2").wait()
    assert len(set(re.findall(r"\] host (.*)", job.text))) == 2
