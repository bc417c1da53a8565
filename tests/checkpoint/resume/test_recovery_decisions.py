"""When a script saves by default, and which elastic workers lack the newest checkpoint."""

import dataclasses
import datetime
import types

import pytest
import tensorflow as tf

from tfdist_ext import errors
from tfdist_ext._src.checkpoint.policies.default_interval import DefaultInterval
from tfdist_ext._src.checkpoint.policies.save_policies import SaveProgress
from tfdist_ext._src.checkpoint.workers import leadership, restored_steps
from tfdist_ext._src.checkpoint.workers.background import BackgroundWriter
from tfdist_ext._src.checkpoint.workers.restored_steps import Restored
from tfdist_ext._src.tools.launch.supervision.restarts import FailedAttempt, GroupRestarts, RestartRules

pytestmark = pytest.mark.quick


@dataclasses.dataclass(eq=False)
class Fit:
    has_survivors: bool
    is_at_end: bool = False

    def is_protected(self):
        return self.has_survivors

    def is_near_end_of_epoch(self):
        return self.is_at_end


@pytest.mark.parametrize(
    ("fit", "cost", "seconds"),
    [
        (Fit(False), None, 10),
        (Fit(False), 0.01, 10),
        (Fit(False), 1.0, 100),
        (Fit(False), 60.0, 300),
        (Fit(True), 1.0, 300),
        (Fit(True, is_at_end=True), 1.0, 100),
    ],
)
def test_saves_take_two_percent_unless_survivors_would_save(fit, cost, seconds):
    policy = DefaultInterval()
    policy.follow(fit)
    measured = {
        "last_saved_step": 0,
        "seconds_per_step": 1.0,
        "blocking_seconds": cost,
        "persist_seconds": cost,
    }
    due = (step for step in range(1, 400) if policy.is_due(SaveProgress(step=step, seconds=step, **measured)))
    assert next(due) == seconds


def test_the_backoff_starts_over_after_a_healthy_attempt():
    restarts, now = GroupRestarts(RestartRules(max_restarts=9)), datetime.datetime.now()
    attempts = [FailedAttempt(name="a", code=1, failed_at=now, seconds=one) for one in (9, 9, 9, 600, 9)]
    assert [restarts.attempt_failed(one, interrupted=False) for one in attempts] == [1, 2, 4, 1, 2]


def restored(step, *, is_complete=False, seed=1, has_trace=False):
    return Restored(is_complete, step, seed, has_trace, "run")


def test_workers_without_the_newest_checkpoint_are_behind():
    workers = {"a": restored(0, has_trace=True), "b": restored(20), "c": restored(10), "d": restored(20)}
    assert restored_steps.behind(workers) == ["a", "c"]
    assert restored_steps.behind({"a": restored(8), "b": restored(8, is_complete=True)}) == ["a"]
    assert restored_steps.behind({"a": restored(0), "b": restored(0, seed=None)}) == []


def test_elastic_workers_neither_start_over_nor_mix_runs():
    with pytest.raises(errors.CheckpointCorruptError, match=r"disk of b shows.*a host that has them"):
        restored_steps.behind({"a": restored(0), "b": restored(0, has_trace=True)})
    with pytest.raises(errors.CheckpointMismatchError, match="b has another random seed"):
        restored_steps.behind({"a": restored(20), "b": restored(0, seed=2)})


@pytest.mark.parametrize("second", ["a:2", "b:1"])
def test_only_several_hosts_have_their_own_disks(monkeypatch, second):
    monkeypatch.setattr(restored_steps.operating_system, "is_on_local_disk", lambda path: True)
    cluster = tf.train.ClusterSpec({"worker": ["a:1", second]})
    strategy = types.SimpleNamespace(cluster_resolver=types.SimpleNamespace(cluster_spec=lambda: cluster))
    assert restored_steps.has_own_disks(strategy, "run") == (second == "b:1")
    assert not restored_steps.has_own_disks(strategy, "s3://bucket/run")


def test_a_deputy_keeps_a_copy_only_on_its_own_disk_and_outlasts_its_failure(tmp_path, monkeypatch, caplog):
    def worker(index, disk):
        job = types.SimpleNamespace(
            task_name=f"worker:{index}", seed=7, is_leader=not index, deputy_of="worker:0" if index else None
        )
        one = leadership.Leadership(job, str(tmp_path / disk), BackgroundWriter(tmp_path / disk), index)
        one.sign()
        return one

    def fail():
        raise errors.CheckpointError("the disk is full")

    monkeypatch.setattr(leadership, "savable", lambda job: types.SimpleNamespace(elastic_job=job))
    for name in ("has_own_disks", "may_have_own_disks"):
        monkeypatch.setattr(restored_steps, name, lambda *_: True)
    restored_steps.sign(str(tmp_path / "b"), "worker:0", 6)  # An earlier job.
    leader, sharing, deputy = worker(0, "a"), worker(1, "a"), worker(1, "b")
    assert [one.update() for one in (leader, sharing, deputy)] == [True, False, True]
    deputy.guarded(fail)()
    assert not deputy.update() and "the disk is full" in caplog.text
    with pytest.raises(errors.CheckpointError):
        leader.guarded(fail)()
