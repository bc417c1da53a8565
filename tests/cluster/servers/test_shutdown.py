"""Every task is told notice in bounded time, and told whether the chief failed."""

import threading
import types

import pytest

from tfdist_ext._src.cluster.servers.control import ShutdownNotice
from tfdist_ext._src.cluster.servers.shutdown import ShutdownTeller
from tfdist_ext.cluster import Task

pytestmark = pytest.mark.quick
WORKERS = {Task("worker", index): f"10.0.0.{index}:2222" for index in range(40)}


def test_all_tasks_are_told_where_they_are():
    told = []
    teller = ShutdownTeller(
        lambda task, address, notice, deadline: told.append((task, address, notice)) or True
    )
    teller.add(WORKERS)
    teller.say(30)
    assert sorted(told, key=lambda word: word[0].index) == [
        (task, address, ShutdownNotice()) for task, address in WORKERS.items()
    ]


def test_a_task_that_hangs_is_left_alone_and_named(capsys, monkeypatch):
    hangs = threading.Event()

    def tell(task, address, notice, deadline):
        # The 40 tasks have 32 threads.
        if task.index == 7:
            hangs.wait(60)  # A teller that waited for this would not name the task.
        return task.index != 9

    teller = ShutdownTeller(tell)
    teller.add(WORKERS)
    # The clock is read at the start and before each answer. The deadline passes after the other 39 answers.
    clock = iter([0.0] * len(WORKERS) + [30.0])
    monkeypatch.setattr(
        "tfdist_ext._src.cluster.servers.shutdown.time", types.SimpleNamespace(monotonic=clock.__next__)
    )
    try:
        teller.say(30)
    finally:
        hangs.set()
    assert "no shutdown notice reached worker:7, worker:9;" in capsys.readouterr().err


def test_an_uncaught_exception_makes_it_a_failure(monkeypatch):
    monkeypatch.setattr("tfdist_ext._src.base.process_exit.uncaught_error", lambda: ValueError("wrong"))
    heard = []
    teller = ShutdownTeller(lambda task, address, notice, deadline: heard.append(notice) or True)
    teller.add({Task("ps", 0): "10.0.0.1:2222"})
    teller.say(30)
    assert heard == [ShutdownNotice(failed=True, reason="ValueError: wrong")]
