"""The thread that owns the sockets."""

import threading

import pytest

from tfdist_ext._src.collectives.transport.engine import Engine

pytestmark = pytest.mark.quick


def test_an_idle_engine_stops_without_waiting_for_its_next_tick():
    ticked, stopped = threading.Event(), threading.Event()
    engine = Engine("idle", tick=lambda: ticked.set() or 3600.0, on_crash=print, on_stop=stopped.set)
    engine.start()
    assert ticked.wait(120)
    engine.call(engine.stop)
    assert engine.join(120) and stopped.is_set()
