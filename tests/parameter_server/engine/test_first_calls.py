"""A first call of a function runs alone on ps:0, and other calls run concurrently."""

import contextlib
import gc
import threading
import time
import weakref

import pytest

from tfdist_ext._src.parameter_server.engine.first_calls import FirstCalls

pytestmark = pytest.mark.quick
DEADLINE_SECONDS = 120


def function():
    pass


class Call:
    """A call on its own thread, which has started or is waiting when the constructor returns."""

    def __init__(self, calls, *variant):
        self.started, self._ended = threading.Event(), threading.Event()
        self._thread = threading.Thread(target=self._run, args=(calls, variant))
        before, deadline = len(calls._calls), time.monotonic() + DEADLINE_SECONDS
        self._thread.start()
        while len(calls._calls) == before:
            assert time.monotonic() < deadline
            time.sleep(0.001)
        with calls._changed:
            self.waits = calls._calls[-1].expires == float("inf")

    def _run(self, calls, variant):
        with calls.calling(function, *variant):
            self.started.set()
            self._ended.wait(2 * DEADLINE_SECONDS)

    def end(self):
        assert self.started.wait(DEADLINE_SECONDS)
        self._ended.set()
        self._thread.join(DEADLINE_SECONDS)


@pytest.fixture
def calls():
    """Calls that never expire, of which the variant "known" has succeeded once."""
    calls = FirstCalls(longest_seconds=3600)
    Call(calls, "known").end()
    return calls


def wait_for_each_other(calls, earlier, later):
    first, second = Call(calls, earlier), Call(calls, later)
    first.end()
    second.end()
    assert not first.waits
    return second.waits


@pytest.mark.parametrize(
    ("earlier", "later", "waits"),
    [("known", "known", False), ("known", "new", True), ("new", "known", True), ("new", "other", True)],
)
def test_only_known_calls_overlap(calls, earlier, later, waits):
    assert wait_for_each_other(calls, earlier, later) == waits


def test_known_calls_do_not_overtake_a_first_call(calls):
    running, first, later = Call(calls, "known"), Call(calls, "new"), Call(calls, "known")
    assert later.waits
    running.end()
    assert first.started.wait(DEADLINE_SECONDS)
    assert not later.started.is_set()
    first.end()
    later.end()


def test_a_call_that_failed_is_a_first_call_again(calls):
    with contextlib.suppress(ConnectionError), calls.calling(function, "new"):
        raise ConnectionError
    assert wait_for_each_other(calls, "known", "new")
    assert not wait_for_each_other(calls, "known", "new")


def test_calls_before_and_during_an_update_of_the_cluster_are_forgotten(calls):
    running = Call(calls, "new")
    with calls.forgetting():
        running.end()
        Call(calls, "known").end()
        assert wait_for_each_other(calls, "known", "known")
    assert wait_for_each_other(calls, "known", "known")
    assert wait_for_each_other(calls, "known", "new")
    assert not wait_for_each_other(calls, "known", "new")


def test_calls_that_do_not_end_delay_others_for_a_limited_time():
    calls = FirstCalls(longest_seconds=0.05)
    frozen = [Call(calls, "one"), Call(calls, "two")]
    Call(calls, "three").end()
    for call in frozen:
        call.end()


def test_a_function_is_not_kept_alive(calls):
    def temporary():
        pass

    with calls.calling(temporary):
        reference = weakref.ref(temporary)
    del temporary
    gc.collect()
    assert reference() is None
