"""The launcher's decisions in an elastic job, without processes."""

import signal

import pytest

from tfdist_ext._src.tools.launch.jobs.plan import JobShape, job_shape
from tfdist_ext._src.tools.launch.supervision.decisions import Failure, Finish, Restart, Rules, SendSignal
from tfdist_ext._src.tools.launch.supervision.elastic_decisions import ElasticDecisions, WorkerRange
from tfdist_ext.cluster import Task

pytestmark = pytest.mark.processes
W = [Task("worker", index) for index in range(4)]
KILLED = -signal.SIGKILL


def job(mode="regroup", *, workers=3, bounds=(2, 3), restarts=3, **shape):
    tasks = JobShape(num_workers=workers, **shape).tasks()
    decisions = ElasticDecisions(tasks, Rules(worker_restarts=restarts), WorkerRange(*bounds))
    decisions.announced(dict.fromkeys(tasks, mode) if mode else {})
    return decisions


def terminated(*tasks):
    return [SendSignal(task, signal.SIGTERM) for task in tasks]


@pytest.mark.parametrize("mode", ["regroup", None])
def test_a_worker_restarts_alone_and_is_then_left_out(mode):
    decisions = job(mode, restarts=1)
    assert decisions.task_exited(W[0], KILLED, 0) == [Restart(W[0], 1)]
    assert decisions.task_exited(W[0], 1, 1) == []
    assert decisions.task_exited(W[1], 0, 2) == []
    assert decisions.task_exited(W[2], 0, 2) == [Finish(0, None)]
    assert decisions.retired == [W[0]]


def test_the_job_fails_for_good_when_too_few_workers_remain():
    decisions = job(restarts=0)
    assert decisions.task_exited(W[0], KILLED, 0) == []
    assert decisions.task_exited(W[1], KILLED, 1) == terminated(W[2])
    assert decisions.task_exited(W[2], 143, 2) == [Finish(137, Failure(W[1], KILLED))]
    assert "too few workers" in decisions.final_reason


def test_the_group_restarts_when_only_starting_workers_are_left():
    decisions = job()
    decisions.task_exited(W[0], KILLED, 0)
    decisions.task_exited(W[1], KILLED, 100)
    assert decisions.task_exited(W[2], KILLED, 200) == terminated(W[0], W[1])
    assert (decisions.final_reason, decisions.lost) == (None, [])


@pytest.mark.parametrize(("code", "seconds", "is_common"), [(1, 1, True), (1, 60, False), (KILLED, 1, False)])
def test_errors_of_all_members_restart_the_group_despite_a_spare(code, seconds, is_common):
    decisions = job(workers=4)
    for index in range(3):
        actions = decisions.task_exited(W[index], code, index * seconds)
        decisions.announced({W[index]: "regroup"})
    assert actions == (terminated(W[3], W[0], W[1]) if is_common else [Restart(W[2], 1)])


def test_an_invalid_command_is_not_restarted():
    assert job(None).task_exited(W[0], 2, 0) == terminated(W[1], W[2])


def test_the_end_of_training_stops_starting_workers_but_not_the_leader():
    decisions = job()
    decisions.task_exited(W[0], KILLED, 0)
    assert decisions.task_exited(W[2], 0, 1) == [SendSignal(W[0], signal.SIGKILL)]
    assert decisions.task_exited(W[0], KILLED, 1) == []
    assert decisions.deadline is None
    assert decisions.task_exited(W[1], 0, 1000) == [Finish(0, None)]


def test_an_error_after_training_fails_the_job_for_good():
    decisions = job(workers=2)
    decisions.task_exited(W[1], 0, 0)
    assert decisions.task_exited(W[0], 1, 1) == [Finish(1, Failure(W[0], 1))]
    assert decisions.final_reason == "training had finished"


def test_such_an_error_counts_even_before_the_other_processes_have_exited():
    decisions = job(workers=2)
    decisions.announced({W[0]: "regroup", W[1]: "finished"})
    assert decisions.task_exited(W[0], 1, 0) == terminated(W[1])
    assert decisions.final_reason == "training had finished"


def test_a_frozen_worker_is_killed_after_the_grace_period_but_the_leader_is_not():
    decisions = job()
    decisions.announced({W[2]: "finished worker:1 worker:2"})
    assert decisions.task_exited(W[2], 0, 100) == []
    assert decisions.tick(109) == []
    assert decisions.tick(110) == [SendSignal(W[0], signal.SIGKILL)]
    assert decisions.task_exited(W[0], KILLED, 110) == []
    assert decisions.deadline is None
    assert decisions.task_exited(W[1], 0, 1000) == [Finish(0, None)]


@pytest.mark.parametrize("leader", [0, 1])
@pytest.mark.parametrize("when", ["after the first exit", "restarting", "waiting again"])
def test_a_kill_after_training_fails_the_job_only_on_the_leader(when, leader):
    decisions = job(workers=2)
    if when != "after the first exit":
        assert decisions.task_exited(W[0], KILLED, 0) == [Restart(W[0], 1)]
    if when == "waiting again":
        decisions.announced({W[0]: "regroup"})
    decisions.announced({W[1]: f"finished {W[leader]} {W[1 - leader]}"})
    decisions.task_exited(W[1], 0, 1)
    actions = decisions.task_exited(W[0], 0 if when == "waiting again" else KILLED, 2)
    assert actions == [Finish(0, None) if leader else Finish(137, Failure(W[0], KILLED))]


def test_a_leader_that_reached_the_end_may_have_failed_before_or_be_killed_later():
    decisions = job(workers=2)
    decisions.task_exited(W[0], KILLED, 0)
    decisions.announced(dict.fromkeys(W[:2], "finished worker:0 worker:1"))
    decisions.task_exited(W[1], 0, 1)
    assert decisions.task_exited(W[0], KILLED, 2) == [Finish(0, None)]


def test_an_interrupted_job_restarts_nothing():
    decisions = job(workers=2)
    decisions.interrupted(signal.SIGTERM, 0)
    assert decisions.task_exited(W[0], 143, 1) == []
    assert decisions.task_exited(W[1], 143, 1) == [Finish(143, None)]


@pytest.mark.parametrize(
    ("codes", "lost", "left"),
    [
        ([KILLED, 1, 1, -signal.SIGTERM], [0], 3),
        ([1, KILLED, 1, 1], [1], 3),
        ([3, 1, 1, 1], [0], 3),
        ([KILLED, KILLED, KILLED, 1], [0, 1, 2], 2),
    ],
)
def test_restart_mode_counts_lost_workers_but_not_survivors(codes, lost, left):
    decisions = job("restart", workers=4, bounds=(2, 4))
    assert decisions.task_exited(W[0], codes[0], 0) == terminated(*W[1:])
    for task, code in zip(W[1:], codes[1:], strict=True):
        decisions.task_exited(task, code, 1)
    assert ([task.index for task in decisions.lost], decisions.num_workers_left(4)) == (lost, left)


def test_parameter_servers_continue_without_a_worker_but_not_without_the_chief():
    decisions = job(None, restarts=0, chief=True, num_ps=1)
    assert decisions.task_exited(W[0], KILLED, 0) == []
    assert decisions.task_exited(Task("chief", 0), 1, 1) == terminated(Task("ps", 0), W[1], W[2])
    assert decisions.final_reason is None


@pytest.mark.parametrize(("num_ps", "max_workers", "expected"), [(0, 4, 3), (0, 1, 0), (1, 4, 4)])
def test_a_chief_that_trains_counts_toward_the_maximum(num_ps, max_workers, expected):
    shape = job_shape(None, chief=True, num_ps=num_ps, evaluator=False, max_workers=max_workers)
    assert shape.num_workers == expected
