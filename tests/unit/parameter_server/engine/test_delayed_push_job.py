"""A simulated delay follows the computation, so that the gradients are as stale as the ledger counts."""

import types

import pytest

from tfdist_ext.parameter_server.engine import delayed_push_job
from tfdist_ext.parameter_server.engine.push_job import PushJob


@pytest.mark.parametrize(("outputs", "expected"), [("gradients", ["computed", 1.5]), (None, ["computed"])])
def test_the_delay_follows_each_batch_that_exists(monkeypatch, outputs, expected):
    order = []
    monkeypatch.setattr(PushJob, "_compute", lambda *arguments: order.append("computed") or outputs)
    monkeypatch.setattr(delayed_push_job, "time", types.SimpleNamespace(sleep=order.append))
    job = delayed_push_job.DelayedPushJob(lambda worker: 0.5 * worker, None, None, None, None, 0)
    assert job._compute(types.SimpleNamespace(index=3), None, [], None) == outputs
    assert order == expected
