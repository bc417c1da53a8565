"""`tfdist-ext doctor` says what is, what is wrong, and the fix."""

import concurrent.futures
import json
import socket

import pytest

from tests.collectives.groups import connected, free_addresses
from tfdist_ext._src.base import builds
from tfdist_ext._src.tools.launch.checks import connection, doctor
from tfdist_ext.cluster import ClusterSpecification, Task

pytestmark = [pytest.mark.processes, pytest.mark.usefixtures("preloaded_python")]

LOCAL = {"worker": ["127.0.0.1:2222", "127.0.0.1:2223"], "chief": ["127.0.0.1:2221"]}
REMOTE = {"worker": ["10.0.0.1:2222", "10.0.0.2:2222"]}


@pytest.fixture
def visit(monkeypatch, capsys):
    def call(config, *flags, secret=""):
        monkeypatch.setenv("TFDIST_EXT_CLUSTER_SECRET", secret)
        if config is None:
            monkeypatch.delenv("TF_CONFIG", raising=False)
        else:
            monkeypatch.setenv("TF_CONFIG", config if isinstance(config, str) else json.dumps(config))
        code = doctor.main(flags)
        return code, capsys.readouterr().out

    return call


def config(cluster, type_="worker", index=0):
    return {"cluster": cluster, "task": {"type": type_, "index": index}}


def test_unset_is_one_process_with_an_example(visit):
    code, text = visit(None)
    assert code == 0
    assert "TF_CONFIG is not set." in text and "rank 0 of 1" in text and '"cluster"' in text


@pytest.mark.full
def test_what_this_task_is(visit):
    code, text = visit(config(LOCAL))
    assert code == 0
    assert "worker:0: global rank 1 of 3, not the chief" in text
    assert "It will listen at 127.0.0.1:2222" in text
    assert "talk to chief:0 at 127.0.0.1:2221, worker:1 at 127.0.0.1:2223." in text
    assert "loopback" in text and "All is well." in text
    assert "your private key file, so other local users cannot join" in text
    assert "other local users cannot join" in visit(config(LOCAL), secret="correct horse battery")[1]


@pytest.mark.parametrize(
    ("cluster", "type_", "part"),
    [
        ({**LOCAL, "ps": ["127.0.0.1:9"]}, "ps", "ps:0: it serves variables"),
        (LOCAL, "evaluator", "evaluator:0: it runs alone"),
        (LOCAL, "chief", "chief:0: global rank 0 of 3, chief."),
    ],
)
def test_other_tasks(visit, cluster, type_, part):
    code, text = visit(config(cluster, type_))
    assert code == 0 and part in text


def test_beyond_loopback_a_secret_is_needed(visit):
    code, text = visit(config(REMOTE))
    assert code == 1 and "PROBLEM: The address 10.0.0.1:2222" in text and "openssl rand" in text
    assert visit(config(REMOTE), secret="correct horse battery")[0] == 0
    code, text = visit(config({**REMOTE, "ps": ["10.0.0.3:1"]}))
    assert code == 1 and "PROBLEM: Protected traffic requires" in text


@pytest.mark.full
def test_protected_traffic_needs_a_secret_and_a_clear_setting(visit, monkeypatch):
    servers = config({**REMOTE, "ps": ["10.0.0.3:1"]})
    monkeypatch.setenv("TFDIST_EXT_PROTECT_TRAFFIC", "1")
    code, text = visit(servers, secret="correct horse battery")
    assert code == 0 and "tasks use TLS" in text and "trusted network" not in text
    code, text = visit(servers)
    assert code == 1 and "PROBLEM: Protected traffic requires TFDIST_EXT_CLUSTER_SECRET" in text
    monkeypatch.setenv("TFDIST_EXT_PROTECT_TRAFFIC", "yes")
    code, text = visit(servers)
    assert code == 1 and "must be 1 or 0" in text


@pytest.mark.full
def test_h17_a_short_secret_is_a_problem(visit):
    code, text = visit(config(REMOTE), secret="s")
    assert code == 1 and "has 1 characters" in text and "openssl rand -hex 32" in text


@pytest.mark.full
def test_M11_the_problem_and_its_fix_are_told(visit):
    code, text = visit(config(REMOTE, "chief"))
    assert code == 1 and "PROBLEM: This task is chief:0" in text and "All is well" not in text


@pytest.mark.full
def test_the_flag_beats_the_environment_as_text_or_file(visit, tmp_path):
    text = json.dumps(config(LOCAL, index=1))
    path = tmp_path / "tf_config.json"
    path.write_text(text)
    for argument in (text, str(path)):
        assert "worker:1: global rank 2 of 3" in visit("broken", "--tf-config", argument)[1]
    code, text = visit(None, "--tf-config", str(tmp_path / "none.json"))
    assert code == 1 and "none.json" in text


def test_connect_tells_which_addresses_answer(visit, monkeypatch):
    monkeypatch.setenv("TFDIST_EXT_START_TIMEOUT_SECONDS", "0.1")
    monkeypatch.setattr(doctor, "is_job_running", lambda *_: False)
    (own,) = free_addresses(1)
    with socket.create_server(("127.0.0.1", 0)) as listening, socket.socket() as silent:
        silent.bind(("127.0.0.1", 0))  # Bound but not listening: it refuses.
        there, refusing = (f"127.0.0.1:{held.getsockname()[1]}" for held in (listening, silent))
        code, text = visit(config({"worker": [own, there]}), "--connect")
        assert code == 0 and f"{there}  answers" in text
        code, text = visit(config({"worker": [own, there, refusing]}), "--connect")
        assert code == 1
        assert f"PROBLEM: worker:2 at {refusing}: refused. Likely" in text


def connections_of(workers, index):
    cluster = ClusterSpecification.from_jobs({"worker": workers}, task=Task("worker", index))
    return doctor._check_connections(cluster, 60.0, 120.0, may_run=True)


def test_the_copies_of_connect_answer_each_other_on_an_idle_cluster():
    workers = free_addresses(3)
    with concurrent.futures.ThreadPoolExecutor(3) as pool:
        for found in pool.map(connections_of, [workers] * 3, range(3)):
            assert not found.problems and sum("answers" in fact for fact in found.facts) == 2


def test_connect_does_not_take_the_port_of_a_task_whose_job_is_running(monkeypatch):
    monkeypatch.setattr(doctor, "answering", lambda *_: pytest.fail("The command listens."))
    with connected(2) as groups:
        running = str(groups[0]._mesh._addresses[1])
        found = connections_of([*free_addresses(1), running], 0)
        assert not found.problems and f"{running}  answers" in found.facts[0]


def test_outcomes_have_names(monkeypatch):
    errors = {
        "a": socket.gaierror(),
        "b": TimeoutError(),
        "c": ConnectionRefusedError(),
        "d": OSError(113, "No route to host"),
    }

    def fail(address, timeout):
        assert timeout == 0.5
        raise errors[address[0]]

    monkeypatch.setattr(connection.socket, "create_connection", fail)
    members = [(Task("worker", index), f"{host}:1") for index, host in enumerate("abcd")]
    outcomes = [probe.outcome for probe in connection.probe_all(members, timeout_seconds=0.5)]
    assert outcomes == ["name unknown", "timeout", "refused", "No route to host"]


def test_h16_all_faults_are_named(visit):
    cluster = {"worker": ["10.0.0.1", "10.0.0.2:2222", "10.0.0.2:2222", 7], "servers": ["10.0.0.3:1"]}
    code, text = visit(config(cluster, "worker", 9))
    problems = [line for line in text.splitlines() if line.startswith("PROBLEM: ")]
    assert code == 1 and len(problems) == 5
    for part in (
        "unknown job 'servers'. Did you mean 'ps'?",
        "Invalid address for worker:0",
        "worker:1 and worker:2 have the same address",
        "The address of worker:3 must be a string",
        "This task is worker:9, but the cluster has worker (4 tasks: 0, 1, 2, 3)",
    ):
        assert sum(part in problem for problem in problems) == 1, part


@pytest.mark.full
def test_servers_are_reported_as_exposed_only_on_a_trusted_network(visit, monkeypatch):
    code, text = visit(config({**LOCAL, "ps": ["127.0.0.1:9"]}, "ps"))
    assert code == 0 and "refuse other machines and other users" in text and "every interface" not in text
    remote = config({**REMOTE, "ps": ["10.0.0.3:9"]}, "ps")
    code, text = visit(remote)
    assert code == 1 and "so tasks use TLS" in text and "PROBLEM: Protected traffic requires" in text
    monkeypatch.setenv("TFDIST_EXT_TRUSTED_NETWORK", "1")
    code, text = visit(remote)
    assert code == 0 and "listen on every interface" in text
    assert "every interface" not in visit(config(LOCAL))[1]


def install(folder, name, version):
    """Makes what pip leaves of a package that has the module `tensorflow`."""
    metadata = folder / f"{name.replace('-', '_')}-{version}.dist-info"
    metadata.mkdir()
    (metadata / "METADATA").write_text(f"Metadata-Version: 2.1\nName: {name}\nVersion: {version}\n")
    (metadata / "top_level.txt").write_text("tensorflow\n")


@pytest.mark.parametrize("other", ["tensorflow-tpu", "tensorflow-cpu", "tf-nightly", "a-vendors-build"])
@pytest.mark.ci_cases("tensorflow-cpu")
def test_g13_two_builds_of_tensorflow_are_named(visit, monkeypatch, tmp_path, other):
    (own,) = builds.installed_builds()
    if own == other:
        pytest.skip("that is the build here")
    install(tmp_path, other, "2.20.0")
    monkeypatch.syspath_prepend(tmp_path)
    code, text = visit(config(LOCAL))
    assert code == 1 and "2 builds of TensorFlow" in text and f"{other} 2.20.0" in text
    assert f"pip uninstall -y {' '.join(sorted([own, other]))}" in text


@pytest.mark.full
def test_h16_a_fault_of_the_cluster_hides_no_fault_of_the_task(visit):
    code, text = visit(config({"worker": ["10.0.0.1:1", "10.0.0.1:1"]}, "worker", 2))
    assert code == 1 and text.count("PROBLEM: ") == 2
    assert "have the same address" in text and "This task is worker:2" in text


def test_ready_is_who_listens_at_its_address(visit):
    with socket.create_server(("127.0.0.1", 0)) as listening, socket.socket() as silent:
        silent.bind(("127.0.0.1", 0))  # Bound but not listening.
        there, refusing = (f"127.0.0.1:{held.getsockname()[1]}" for held in (listening, silent))
        cluster = {"worker": [there, refusing]}
        code, text = visit(config(cluster), "--ready")
        assert code == 0 and f"worker:0 listens at {there}." in text
        code, text = visit(config(cluster, index=1), "--ready")
        assert code == 1 and f"PROBLEM: worker:1 does not listen at {refusing} yet: refused." in text


def test_ready_is_who_listens_on_all_interfaces_behind_another_address(visit):
    # The address of a service, which no packet from its own pod reaches.
    with socket.create_server(("127.0.0.1", 0)) as listening:
        address = f"192.0.2.1:{listening.getsockname()[1]}"
        code, text = visit(config({"worker": [address, "192.0.2.2:1"]}), "--ready", "--timeout-seconds", "1")
        assert code == 0 and f"worker:0 listens at {address}." in text


@pytest.mark.parametrize("text", [None, config(LOCAL, "evaluator")])
def test_ready_is_who_needs_not_listen(visit, text):
    assert visit(text, "--ready") == (0, "This task accepts no connections.\nAll is well.\n")


def test_the_engine_is_named_with_what_is_missing(visit, monkeypatch):
    for name in ("SLURM_PROCID", "SLURM_STEP_NUM_TASKS"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("SLURM_JOB_ID", "7")
    monkeypatch.setenv("SLURM_NTASKS", "4")
    code, text = visit(None)
    assert code == 1 and "PROBLEM: The job has 4 tasks, and this process would train alone." in text
    assert "srun python train.py" in text


def test_a_proxy_is_named(visit, monkeypatch):
    monkeypatch.setenv("grpc_proxy", "http://127.0.0.1:9")
    code, text = visit(config(LOCAL))
    assert code == 0 and "grpc_proxy is set" in text
