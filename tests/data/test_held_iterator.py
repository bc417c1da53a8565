"""Who closes an iterator does not wait for what goes on in it."""

import threading

import pytest

from tfdist_ext._src.data import held_iterator
from tfdist_ext._src.data.held_iterator import HeldIterator

pytestmark = pytest.mark.quick
# Far more than anything here takes; a test that fails has waited for it.
_SECONDS = 60


class Slow:
    """Is destroyed when it may be."""

    def __init__(self):
        self.may_end = threading.Event()
        self.has_ended = threading.Event()

    def __del__(self):
        self.may_end.wait(_SECONDS)
        self.has_ended.set()


def test_an_iterator_that_is_slow_to_end_is_closed_behind_its_user():
    slow = Slow()
    may_end, has_ended = slow.may_end, slow.has_ended
    held = HeldIterator(slow)
    del slow
    held.close()
    assert not has_ended.is_set() and not held.is_closed
    may_end.set()
    assert has_ended.wait(_SECONDS)


@pytest.mark.parametrize("can_begin", [True, False], ids=["in a thread", "where none can begin"])
def test_one_that_ends_at_once_is_closed_when_the_call_returns(monkeypatch, can_begin):
    def refuse(thread):
        raise RuntimeError("can't start new thread")

    # A busy machine may take longer than a user is made to wait.
    monkeypatch.setattr(held_iterator, "_SECONDS", _SECONDS)
    if not can_begin:
        monkeypatch.setattr(threading.Thread, "start", refuse)
    slow = Slow()
    slow.may_end.set()
    held = HeldIterator(slow)
    del slow
    held.close()
    assert held.is_closed and held.iterator is None
