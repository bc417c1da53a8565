"""An elastic worker that cannot join because of its secret names that as the cause."""

import contextlib
import threading
import time

import pytest

from tfdist_ext import errors
from tfdist_ext._src.cluster.host.ports import ReservedPorts
from tfdist_ext._src.collectives.elastic.generation import Limits
from tfdist_ext._src.collectives.elastic.rendezvous import Rendezvous
from tfdist_ext._src.collectives.elastic.waiting import Waiting

pytestmark = pytest.mark.quick
NAMES = ["worker:0", "worker:1"]
LIMITS = Limits(num_workers=2, min_workers=2, max_workers=2)
SECRET = "the secret of the job"


def close(rendezvous):
    """Wakes the idle thread, for which `close` would otherwise wait five seconds."""
    threading.Timer(0.1, rendezvous.publish).start()
    rendezvous.close()


@pytest.mark.parametrize(
    ("theirs", "ours"),
    [(SECRET, "the secret of another job"), (SECRET, None), (None, SECRET), (SECRET, SECRET)],
)
def test_a_different_secret_is_named(theirs, ours):
    reserved = ReservedPorts(2)
    reserved.release()
    addresses = [f"127.0.0.1:{port}" for port in reserved.ports]
    with contextlib.ExitStack() as stack:
        for worker, secret in enumerate((theirs, ours)):
            rendezvous = Rendezvous(
                addresses, NAMES, worker, LIMITS, hello={}, check_hello=lambda hello: None, secret=secret,
                insecure=False, peer_timeout_seconds=60,
            )  # fmt: skip
            stack.callback(close, rendezvous)
        waiting = Waiting(
            rendezvous, addresses, NAMES, LIMITS, timeout_seconds=0.1, start_timeout_seconds=0.1
        )
        deadline = time.monotonic() + 60
        while not (rendezvous.rejected_by or rendezvous.membership.status.reaches):
            assert time.monotonic() < deadline
            rendezvous.publish()
            time.sleep(0.02)
        with pytest.raises(errors.StartupTimeoutError) as raised:
            waiting.find(0, None, None, None)
    is_named = "with worker:0 fails, which indicates a different cluster secret" in str(raised.value)
    assert is_named == (theirs != ours) and "partition" not in str(raised.value)
