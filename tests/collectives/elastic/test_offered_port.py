"""The port on which an elastic worker offers to listen."""

import random
import types
from unittest import mock

import pytest

from tfdist_ext._src.cluster.host import ports
from tfdist_ext._src.cluster.host.ports import ReservedPorts
from tfdist_ext._src.collectives.elastic.generation import Limits, Process
from tfdist_ext._src.collectives.elastic.membership import Membership
from tfdist_ext._src.collectives.elastic.waiting import Waiting

pytestmark = pytest.mark.quick


def test_the_port_of_a_worker_that_has_not_started_is_not_offered():
    reserved = ReservedPorts(3)
    reserved.release()
    own, late, free = reserved.ports
    for _ in reserved.ports:
        ports._NAMES.pop().close()
    limits = Limits(num_workers=2, min_workers=1, max_workers=2)
    waiting = Waiting(
        types.SimpleNamespace(membership=Membership(Process(0, 1), limits)),
        [f"127.0.0.1:{own}", f"127.0.0.1:{late}"],
        ["worker:0", "worker:1"],
        limits,
        timeout_seconds=1,
        start_timeout_seconds=1,
    )
    with mock.patch.object(random.SystemRandom, "randrange", side_effect=[late, free]):
        assert waiting._free_address() == f"127.0.0.1:{free}"
