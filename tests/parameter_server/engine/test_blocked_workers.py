"""A worker that cannot reach a parameter server is named, and ends the job only if no other can train."""

import pytest

from tfdist_ext._src.parameter_server.engine.blocked_workers import BlockedWorkers

pytestmark = pytest.mark.quick
SERVER = "ps:0 at two:2222"


def test_the_cause_is_reported_once_and_the_deadline_starts_with_the_last_worker():
    blocked = BlockedWorkers(["worker:0 at three:2222", "worker:1 at four:2222"])
    (warning,) = blocked.update({0: SERVER}, 0.0)
    assert warning.startswith(
        f"worker:0 at three:2222 cannot reach {SERVER}, although the chief reaches both."
    )
    assert (blocked.cause(0), blocked.cause(1)) == (f"cannot reach {SERVER}", None)
    assert not blocked.update({0: SERVER}, 90.0) and blocked.error(40.0, 90.0) is None
    assert len(blocked.update({0: SERVER, 1: SERVER}, 100.0)) == 1
    assert blocked.error(40.0, 139.0) is None
    assert f"for 40 s: worker:0 at three:2222 cannot reach {SERVER}." in str(blocked.error(40.0, 140.0))
    blocked.update({}, 141.0)
    assert blocked.cause(0) is None and blocked.error(40.0, 200.0) is None
