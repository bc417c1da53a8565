"""When the launcher replaces one worker of a fixed job, without processes."""

import signal

import pytest

from tfdist_ext._src.tools.launch.supervision.decisions import Failure, Restart, Rules, SendSignal
from tfdist_ext._src.tools.launch.supervision.replacing import ReplacingDecisions
from tfdist_ext._src.tools.launch.supervision.restarts import GroupRestarts, RestartRules
from tfdist_ext.cluster import Task

pytestmark = pytest.mark.quick
W = [Task("worker", index) for index in range(3)]
KILLED = -signal.SIGKILL
READY = dict.fromkeys(W, 'replace {"seed": 1}')


def job(modes=READY, max_restarts=2):
    restarts = GroupRestarts(RestartRules(max_restarts=max_restarts))
    decisions = ReplacingDecisions(W, Rules(), restarts)
    decisions.modes = modes
    return decisions, restarts


def test_each_replacement_uses_up_a_restart():
    decisions, _ = job()
    assert decisions.task_exited(W[0], KILLED, 0) == [Restart(W[0], 1)]
    assert decisions.task_exited(W[0], -signal.SIGSEGV, 1) == [Restart(W[0], 2)]
    assert decisions.task_exited(W[1], KILLED, 2) == [SendSignal(one, signal.SIGTERM) for one in (W[0], W[2])]
    assert decisions.first_failure == Failure(W[1], KILLED)


@pytest.mark.parametrize(
    ("modes", "code"),
    [(READY, 1), (READY, -signal.SIGTERM), ({}, KILLED), (READY | {W[2]: "restart"}, KILLED)],
    ids=["an error", "a request", "starting", "one has withdrawn"],
)
def test_other_exits_stop_the_job(modes, code):
    decisions, restarts = job(modes)
    assert decisions.task_exited(W[1], code, 0) == [SendSignal(one, signal.SIGTERM) for one in (W[0], W[2])]
    assert restarts.take() == 1


@pytest.mark.parametrize(("task", "code"), [(W[1], 84), (W[1], 0), (W[0], 84), (W[2], KILLED)])
def test_an_exit_before_the_new_worker_has_joined_is_blamed_on_the_kill_and_counted_once(task, code):
    decisions, restarts = job()
    decisions.task_exited(W[1], KILLED, 0)
    decisions.modes = {one: mode for one, mode in READY.items() if one != W[1]}
    assert decisions.task_exited(task, code, 1) == [
        SendSignal(one, signal.SIGTERM) for one in W if one != task
    ]
    assert decisions.first_failure == Failure(W[1], KILLED) and restarts.take() == 1
