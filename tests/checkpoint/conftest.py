"""Four logical devices."""

import pytest

from tests.support.four_devices import NUM_DEVICES, clean_keras

__all__ = ["NUM_DEVICES", "clean_keras"]


@pytest.fixture(autouse=True)
def no_warning_about_a_slow_disk(monkeypatch):
    """Keeps the warnings that tests count independent of the machine."""
    monkeypatch.setattr("tfdist_ext._src.checkpoint.workers.background._SAY_WAITING_AFTER_SECONDS", 600.0)
