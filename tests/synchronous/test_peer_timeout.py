"""Which timeout a job applies to a silent task."""

import pytest

import tfdist_ext
from tfdist_ext._src.cluster import environment
from tfdist_ext._src.synchronous import process_groups
from tfdist_ext._src.synchronous.elastic import setup
from tfdist_ext.cluster import ClusterSpecification, Task

pytestmark = pytest.mark.quick
HOSTS = ["one:2222", "two:2222"]
SECRET = "correct horse battery"


class Joined(Exception):
    """Ends the constructor where it would connect."""


@pytest.fixture
def options_of(monkeypatch):
    def join(*arguments):
        raise Joined(arguments[-1])

    monkeypatch.setattr(process_groups, "join", join)
    monkeypatch.setattr(setup, "join", join)

    def call(addresses, **arguments):
        cluster = ClusterSpecification.from_jobs({"worker": addresses}, task=Task("worker", 0))
        with pytest.raises(Joined) as joined:
            tfdist_ext.MultiWorkerMirroredStrategy(cluster, cluster_secret=SECRET, **arguments)
        return joined.value.args[0]

    return call


@pytest.mark.parametrize(
    ("addresses", "arguments", "variable", "expected"),
    [
        (HOSTS, {}, "", 60),
        (["one:2222", "one:2223"], {}, "", 5),
        (["localhost:2222", "127.0.0.1:2223"], {}, "", 5),
        (HOSTS, {"elastic": tfdist_ext.Elastic(min_workers=1)}, "", 5),
        (HOSTS, {"elastic": tfdist_ext.Elastic(min_workers=1, restart=True)}, "", 5),
        (HOSTS, {"elastic": tfdist_ext.Elastic(min_workers=1)}, "20", 20),
        (HOSTS, {}, "7.5", 7.5),
        (HOSTS, {"peer_timeout_seconds": 3}, "20", 3),
    ],
)
def test_synchronous_jobs(options_of, monkeypatch, addresses, arguments, variable, expected):
    monkeypatch.setenv(environment.PEER_TIMEOUT, variable)
    options = options_of(addresses, **arguments)
    assert (options.peer_timeout_seconds, options.timeout_seconds) == (expected, 600)


def test_collectives_outlast_a_long_peer_timeout(options_of):
    assert options_of(HOSTS, peer_timeout_seconds=900).timeout_seconds == 2700


@pytest.mark.parametrize("text", ["0", "-1", "inf", "nan"])
def test_invalid_values_are_named(options_of, monkeypatch, text):
    with pytest.raises(ValueError, match="`peer_timeout_seconds` must be a positive number"):
        options_of(HOSTS, peer_timeout_seconds=float(text))
    monkeypatch.setenv(environment.PEER_TIMEOUT, text)
    with pytest.raises(ValueError, match="TFDIST_EXT_PEER_TIMEOUT_SECONDS must be a number"):
        options_of(HOSTS)


def test_parameter_servers_prefer_their_own_settings(monkeypatch):
    assert environment.unresponsive_timeout_seconds(None) == 600
    monkeypatch.setenv(environment.PEER_TIMEOUT, "90")
    assert environment.unresponsive_timeout_seconds(None) == 90
    monkeypatch.setenv(environment.UNRESPONSIVE_TIMEOUT, "40")
    assert environment.unresponsive_timeout_seconds(None) == 40
    assert environment.unresponsive_timeout_seconds(12) == 12
