"""Tasks that take different paths get an error with both lines, and tasks that are merely slow get none."""

import concurrent.futures
import contextlib
import sys
import threading
import traceback
from unittest import mock

import pytest

from tests.collectives import groups as helpers
from tfdist_ext import errors
from tfdist_ext._src.collectives import lines, operation
from tfdist_ext._src.collectives.subgroup import Subgroup

pytestmark = pytest.mark.quick
BOTH = "worker:0 is at train.py:10, and worker:1 is at train.py:11."


@pytest.fixture
def connect(monkeypatch):
    """Connects tasks that ask at once where the others are. Rank `r` is at line `10 + r`."""
    monkeypatch.setattr(operation, "_FIRST_QUESTION_SECONDS", 0.01)
    monkeypatch.setattr(operation, "_REPORT_SECONDS", helpers.DEADLINE_SECONDS)
    with contextlib.ExitStack() as stack:

        def connect(count=2, **options):
            groups = stack.enter_context(helpers.connected(count, **options))
            for group in groups:
                group.lines.are_exchanged = True
                group.lines.own = lambda rank=group.rank: f"is at train.py:{10 + rank}"
            return groups

        yield connect


@contextlib.contextmanager
def waiting(*futures):
    """Waits for futures in other threads, as TensorFlow does in a step."""
    with concurrent.futures.ThreadPoolExecutor(len(futures)) as pool:
        yield [pool.submit(future.result, helpers.DEADLINE_SECONDS) for future in futures]


def count_answers(group):
    """Returns a list that grows with each position that a task has received and processed."""
    answers, hear = [], group._table._hear_position
    group._table._hear_position = lambda *arguments: answers.append(hear(*arguments))
    return answers


def test_different_operations_name_both_lines(connect):
    for error in helpers.each(connect(), lambda group: group.barrier(["fit", "evaluate"][group.rank])):
        assert isinstance(error, errors.SignatureMismatchError)
        assert BOTH in str(error) and "'fit'" in str(error) and "'evaluate'" in str(error)


def test_a_mismatch_is_raised_even_if_no_line_arrives(connect, monkeypatch):
    monkeypatch.setattr(operation, "_REPORT_SECONDS", 0.01)
    groups = connect()
    for group in groups:
        group._table._report_position = lambda *_: None
    for error in helpers.each(groups, lambda group: group.barrier(f"of {group.rank}")):
        assert isinstance(error, errors.SignatureMismatchError) and "train.py" not in str(error)


@pytest.mark.parametrize("count", [2, 3])
def test_waits_in_different_streams_fail_all_tasks(connect, count):
    first, odd, *others = connect(count)
    with waiting(*(group.submit_barrier("gradients") for group in (first, *others))) as steps:
        with pytest.raises(errors.SignatureMismatchError, match="different paths") as raised:
            odd.barrier("script", "turns", helpers.DEADLINE_SECONDS)
        for error in (raised.value, *(step.exception() for step in steps)):
            assert isinstance(error, errors.SignatureMismatchError)
            assert "worker:1 is at train.py:11" in str(error) and str(error).count(" is at train.py") == 2


@pytest.mark.parametrize("stream", ["input/3", "checkpoint/0/commit", "of another thread"])
def test_a_wait_in_the_background_is_no_deadlock(connect, stream):
    first, second = connect()
    answers = count_answers(first)

    def join_late():
        helpers.wait_until(lambda: len(answers) >= 3)
        second.barrier("gradients")

    with waiting(second.submit_barrier("ahead", stream)) as (ahead,):
        late = threading.Thread(target=join_late)
        late.start()
        first.barrier("gradients")
        late.join()
        first.barrier("ahead", stream)
        ahead.result()


def test_a_slow_third_task_is_no_deadlock(connect):
    """Rank 1 waits for rank 2 in their subgroup, of which the waiting rank 0 is no member."""
    first, second, third = connect(3)
    answers = count_answers(first)

    def run(group):
        if group is third:
            helpers.wait_until(lambda: len(answers) >= 3)
        Subgroup(group, [1, 2]).barrier("activations")
        group.barrier("script", "turns")

    with concurrent.futures.ThreadPoolExecutor(2) as pool:
        others = [pool.submit(run, group) for group in (second, third)]
        first.barrier("script", "turns")
        assert [other.result() for other in others] == [None, None]


def test_a_task_that_leaves_reports_its_line(connect):
    first, second = connect()
    second.close()
    with pytest.raises(errors.PeerLostError, match=BOTH):
        first.barrier("gradients")


def test_a_timeout_names_the_line_of_the_absent_task(connect):
    first, _ = connect()
    answers, future = count_answers(first), first.submit_barrier("gradients")

    def expire():
        helpers.wait_until(lambda: answers)
        first._table._streams["step"].pending[0].deadline = 0.0

    expiry = threading.Thread(target=expire)
    expiry.start()
    with pytest.raises(errors.CollectiveTimeoutError, match=BOTH):
        future.result(helpers.DEADLINE_SECONDS)
    expiry.join()


def test_a_long_wait_is_logged_with_both_lines_and_continues(connect, monkeypatch, caplog):
    monkeypatch.setattr(lines, "_NOTICE_SECONDS", 0)
    monkeypatch.setattr(lines, "_NOTICE_SHARE_OF_TIMEOUT", 0)
    first, second = connect()
    with waiting(first.submit_barrier("gradients")) as (step,):
        helpers.wait_until(lambda: BOTH in caplog.text)
        second.barrier("gradients")
        step.result()
    assert "s for worker:1, and times out after" in caplog.text


def test_only_long_waits_at_new_lines_are_logged(monkeypatch, caplog):
    at_once = mock.Mock(Thread=lambda target, daemon: mock.Mock(start=target))
    monkeypatch.setattr(lines, "threading", at_once)
    known = lines.Lines(["worker:0", "worker:1"], 0)
    known.own = lambda: "is at train.py:10"
    known.note("worker:1", "is at train.py:11")
    for waited, timeout in [(59, 100), (61, 86400), (62, 600), (92, 600)]:
        known.report_wait("worker:1", waited, timeout)
    known.report_wait(None, 60, 600)
    assert [message for message in caplog.messages if "times out" in message] == [
        f"worker:0 has waited 62 s for worker:1, and times out after 600 s. {BOTH}",
        "worker:0 has waited 60 s for the other workers, and times out after 600 s. It is at train.py:10.",
    ]


def test_a_line_names_the_callers_up_to_the_module_and_no_library():
    source = "def find():\n    return line_in(walk_stack(_getframe()))\nfound = Mock(side_effect=find)()"
    names = {"line_in": lines.line_in, "walk_stack": traceback.walk_stack, "_getframe": sys._getframe}
    exec(compile(source, "train.py", "exec"), names := {**names, "Mock": mock.Mock})
    assert names["found"] == "train.py:2 (called from train.py:3)"
