"""TF_CONFIG by hand, on hosts of their own: what is right trains, and what is wrong is one sentence."""

import contextlib

import pytest

from tests.cluster.lab.tasks import PORT, start_cluster
from tfdist_ext.testing import lab

pytestmark = [
    pytest.mark.processes,
    pytest.mark.lab,
    pytest.mark.full,
    pytest.mark.usefixtures("preloaded_python"),
    pytest.mark.skipif(lab.why_not() is not None, reason=f"{lab.why_not()}"),
]

JOB = ["-m", "tests.cluster.lab.job"]
# Tasks by host.
SYNCHRONOUS = {"worker:0": 0, "worker:1": 1}
PARAMETER_SERVERS = {"chief:0": 0, "worker:0": 0, "worker:1": 1, "ps:0": 2}


@pytest.fixture
def start(tmp_path):
    """Starts the job that counts how often it applied each row, its tasks each on a host."""
    started = []

    def call(hosts, places, commands=None, **options):
        here = {task: hosts.hosts[number] for task, number in places.items()}
        options = {"TFDIST_EXT_START_TIMEOUT_SECONDS": "20", "TF_NUM_INTRAOP_THREADS": "1"} | options
        commands = {task: [*own, str(tmp_path)] for task, own in (commands or {}).items()}
        tasks = start_cluster(here, [*JOB, str(tmp_path)], commands=commands, **options)
        started.extend(tasks.values())
        return tasks

    yield call
    for task in started:
        task.close()


def assert_all_rows_counted(tasks):
    leader = next(iter(tasks.values()))
    assert {name: task.wait(240.0) for name, task in tasks.items()} == dict.fromkeys(tasks, 0), (
        leader.last_lines()
    )
    leader.wait_for("each row was applied 2.0 times", 1.0)


@pytest.mark.parametrize(
    "places", [SYNCHRONOUS, SYNCHRONOUS | {"worker:2": 2}, PARAMETER_SERVERS], ids=["two", "three", "ps"]
)
def test_hosts_of_two_subnets_train_as_one(start, places):
    with lab.Lab(3, num_subnets=2) as hosts:
        assert_all_rows_counted(start(hosts, places))


@pytest.mark.parametrize("places", [SYNCHRONOUS, PARAMETER_SERVERS], ids=["two", "ps"])
@pytest.mark.parametrize("kind", ["names", "IPv6"])
def test_hosts_are_named_or_numbered(start, places, kind):
    with lab.Lab(["ada", "grace", "joan"]) as hosts:
        called = {
            task: hosts.hosts[number].name if kind == "names" else f"[{hosts.hosts[number].address6}]"
            for task, number in places.items()
        }
        addresses = {task: f"{name}:{PORT + place}" for place, (task, name) in enumerate(called.items())}
        assert_all_rows_counted(start(hosts, places, addresses=addresses))


# The job on a host whose clock is an hour ahead.
AHEAD = """
import runpy, time
now = time.time
time.time = lambda: now() + 3600
runpy.run_module("tests.cluster.lab.job", run_name="__main__")
"""


@pytest.mark.parametrize("places", [SYNCHRONOUS, PARAMETER_SERVERS], ids=["two", "ps"])
def test_a_clock_that_is_an_hour_ahead_changes_nothing(start, places):
    with lab.Lab(3) as hosts:
        assert_all_rows_counted(start(hosts, places, commands={"worker:1": ["-c", AHEAD]}))


def wrong_address(hosts, port):
    """TF_CONFIG has the address of a host that runs no task."""
    return {"addresses": {"worker:1": f"{hosts.hosts[3].address}:{port}"}}


def wrong_port(hosts, port):
    """One task was given another port than the others were told."""
    return {"seen_by": {"worker:1": {"worker:1": f"{hosts.hosts[1].address}:{port + 100}"}}}


def blocked_port(hosts, port):
    """A firewall lets nobody in."""
    hosts.hosts[1].block(port)
    return {}


@pytest.mark.parametrize(
    ("places", "words"),
    [
        (SYNCHRONOUS, "{} did not answer worker:0 within 8 s"),
        (PARAMETER_SERVERS, "nothing listens at the address of {}. Start it"),
    ],
    ids=["two", "ps"],
)
def test_who_cannot_be_reached_is_named_with_the_address(start, places, words):
    leader, port = next(iter(places)), PORT + list(places).index("worker:1")
    with contextlib.ExitStack() as stack:
        running = []
        for make_wrong in (wrong_address, wrong_port, blocked_port):
            hosts = stack.enter_context(lab.Lab(4))
            options = make_wrong(hosts, port)
            addresses = {
                task: f"{hosts.hosts[number].address}:{PORT + place}"
                for place, (task, number) in enumerate(places.items())
            } | options.pop("addresses", {})
            tasks = start(hosts, places, addresses=addresses, TFDIST_EXT_START_TIMEOUT_SECONDS="8", **options)
            running.append((make_wrong, tasks, addresses["worker:1"]))
        for make_wrong, tasks, address in running:
            codes = {name: task.wait(60.0) for name, task in tasks.items()}
            assert 0 not in codes.values(), (make_wrong, codes)
            tasks[leader].wait_for(words.format(f"worker:1 at {address}"), 1.0)
            said = "\n".join(tasks["worker:1"].lines)
            assert (f"{address.partition(':')[0]}, which is not an address of this machine" in said) == (
                make_wrong is wrong_address
            ), said
