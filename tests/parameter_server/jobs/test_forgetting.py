"""The words by which TensorFlow says that a ps is dead, or was started again, are those that we look for."""

import time

import pytest

from tests.parameter_server.jobs.cluster import Cluster
from tfdist_ext.cluster import Task

pytestmark = [pytest.mark.processes, pytest.mark.usefixtures("preloaded_python")]


def test_errors_of_a_dead_ps_and_of_the_one_in_its_place_are_told_apart():
    with Cluster(num_workers=1) as cluster:
        cluster.begin("use_what_a_killed_ps_had", module="forgetting")
        cluster.wait_for("killed ps:0")
        cluster.restart("ps", 0)
        meanings = cluster.result(timeout_seconds=120.0)
    assert set(map(tuple, meanings["dead"].values())) == {(True, False, None)}
    assert set(map(tuple, meanings["replaced"].values())) == {(True, True, 0)}
    connected = meanings["connected again"]
    assert connected["function"] == connected["tensor"] == [False, True, 0]
    # Here TensorFlow itself says that some task was restarted, and not which one.
    assert connected["variable"] == connected["assignment"] == [False, False, None]


@pytest.mark.full
def test_a_ps_that_was_cut_off_for_a_while_is_not_taken_for_a_new_one():
    # TensorFlow makes anew what does not answer when its list of workers changes, and gRPC answers for a while after
    # a cut that the ps cannot be reached.
    with Cluster(num_workers=1, spare=False, megabytes={Task("ps", 0): 1000.0}) as cluster:
        (link,) = cluster.links
        cluster.begin("connect_again_after_a_cut", module="forgetting")
        cluster.wait_for("has a variable")
        link.close()
        cluster.wait_for("the way is cut")
        time.sleep(5.0)  # The cut.
        link.open()
        assert cluster.result() == 1.0
