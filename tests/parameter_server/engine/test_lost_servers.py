"""What does a failed call say of the parameter servers?"""

import types

import pytest
import tensorflow as tf

from tfdist_ext._src.cluster.servers import reachability
from tfdist_ext._src.cluster.servers.reachability import Listening
from tfdist_ext._src.parameter_server.engine.lost_servers import LostServers
from tfdist_ext._src.parameter_server.keras_loop import blaming_lost_servers
from tfdist_ext.cluster import ClusterSpecification, Task
from tfdist_ext.errors import ParameterServerLostError

pytestmark = pytest.mark.quick
ADDRESSES = ["10.0.0.1:2222", "10.0.0.2:2222"]
CUT_OFF = tf.errors.UnavailableError(None, None, "failed to connect to all addresses")


@pytest.fixture
def found(monkeypatch):
    """What a connection to each address comes to."""
    found = dict.fromkeys(ADDRESSES, Listening.ACCEPTED)
    monkeypatch.setattr(reachability, "how_it_listens", found.get)
    return found


@pytest.fixture
def servers():
    jobs = {"chief": ["10.0.0.3:2222"], "ps": ADDRESSES}
    return LostServers(ClusterSpecification.from_jobs(jobs, task=Task("chief", 0)))


def test_one_whose_machine_refuses_has_died(servers, found):
    found[ADDRESSES[1]] = Listening.REFUSED
    lost = servers.behind(CUT_OFF)
    assert lost.task == "ps:1" and str(lost).startswith("ps:1 at 10.0.0.2:2222 died")
    assert servers.are_reached()


def test_one_that_gives_no_answer_may_live_behind_a_cut_network(servers, found):
    found[ADDRESSES[1]] = Listening.SILENT
    assert servers.behind(CUT_OFF) is None
    assert not servers.are_reached()


def test_an_error_of_python_says_nothing(servers, found):
    found[ADDRESSES[0]] = Listening.REFUSED
    assert servers.behind(KeyError("x")) is None


BROKEN = tf.errors.UnavailableError(
    None,
    None,
    "Connection reset by peer, information from remote target /job:ps/replica:0/task:1 while calling",
)


@pytest.mark.parametrize("raised", [LostServers.between, LostServers.interrupted])
def test_one_that_is_killed_may_close_its_port_after_its_connections(servers, found, monkeypatch, raised):
    monkeypatch.setattr(
        "tfdist_ext._src.parameter_server.engine.lost_servers.time.sleep",
        lambda seconds: found.update({ADDRESSES[0]: Listening.REFUSED}),
    )
    assert str(raised(servers, BROKEN)).startswith("ps:0 at 10.0.0.1:2222 died")


@pytest.mark.parametrize("raised", [LostServers.between, LostServers.interrupted])
def test_a_connection_that_breaks_names_whom_it_led_to(servers, found, monkeypatch, raised):
    monkeypatch.setattr("tfdist_ext._src.parameter_server.engine.lost_servers._DYING_SECONDS", 0.01)
    lost = raised(servers, BROKEN)
    assert lost.task == "ps:1" and str(lost).startswith("A connection to a ps broke")
    # Which one it was is not always said.
    assert raised(servers, CUT_OFF).task == "ps:0"


@pytest.mark.parametrize(
    ("error", "told"),
    [
        (BROKEN, ParameterServerLostError),
        # Whoever raised these, a callback for instance, no ps is said to be behind them.
        (tf.errors.CancelledError(None, None, "the queue is closed"), tf.errors.CancelledError),
        (tf.errors.AbortedError(None, None, "again, please"), tf.errors.AbortedError),
    ],
)
def test_only_an_error_that_names_a_ps_is_blamed_on_one(servers, found, monkeypatch, error, told):
    monkeypatch.setattr("tfdist_ext._src.parameter_server.engine.lost_servers._DYING_SECONDS", 0.01)
    threads = types.SimpleNamespace(servers=servers)
    with pytest.raises(told), blaming_lost_servers(types.SimpleNamespace(worker_threads=threads)):
        raise error
