"""Fixtures of the tests of long-lived jobs."""

import pytest
from absl import logging

from tfdist_ext.testing import WorkerPool


@pytest.fixture
def warnings(monkeypatch):
    logged = []
    monkeypatch.setattr(logging, "warning", lambda text, *values: logged.append(text % values))
    return logged


@pytest.fixture(scope="package")
def chiefs():
    """Processes that may connect to parameter servers for good."""
    with WorkerPool() as pool:
        yield pool
