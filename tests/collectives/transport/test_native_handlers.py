"""Postponing Python's signal handlers keeps the native handlers that were installed over them."""

import faulthandler
import signal

import pytest

from tfdist_ext._src.collectives.transport.signals import uninterrupted

pytestmark = pytest.mark.quick


def test_faulthandler_stays_installed(tmp_path):
    calls, dump = [], tmp_path / "dump"
    previous = signal.signal(signal.SIGUSR2, lambda *_: calls.append("handler"))
    with dump.open("w") as file:
        faulthandler.register(signal.SIGUSR2, file, all_threads=False, chain=True)
        try:
            uninterrupted(lambda: (signal.raise_signal(signal.SIGUSR2), calls.append("function")))
            signal.raise_signal(signal.SIGUSR2)
        finally:
            faulthandler.unregister(signal.SIGUSR2)
            signal.signal(signal.SIGUSR2, previous)
    assert calls == ["function", "handler", "handler"]
    assert dump.read_text().count("most recent call first") == 2
