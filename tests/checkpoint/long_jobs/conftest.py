"""Fixtures of the tests of long-lived jobs."""

import pytest
from absl import logging

from tfdist_ext.testing import WorkerPool


@pytest.fixture
def warnings(monkeypatch):
    """The logged warnings, apart from the line of every resume and the one about a slow disk."""
    logged = []

    def warn(text, *values):
        if not (text % values).startswith(("Resuming call", "Resuming from step", "Training is blocked")):
            logged.append(text % values)

    monkeypatch.setattr(logging, "warning", warn)
    return logged


@pytest.fixture(scope="package")
def chiefs():
    """Processes that may connect to parameter servers for good."""
    with WorkerPool() as pool:
        yield pool


@pytest.fixture
def clean_keras():
    """Overrides the fixture of the parent folder, because these jobs must start without a seed."""
