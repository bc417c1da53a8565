"""Hosts with GPUs; see "GPU tests" in CONTRIBUTING.md."""

import pytest

from tests.conformance.gpu.hosts import GpuHost


@pytest.fixture(scope="module")
def gpus():
    """This machine's GPUs if it has enough for a job, and otherwise emulated ones."""
    with GpuHost(use_real_gpus=True) as host:
        yield host


@pytest.fixture(scope="module")
def emulated_gpus():
    """Emulated GPUs on every machine, for tests that read the event log or need the emulator's own errors."""
    with GpuHost(use_real_gpus=False) as host:
        yield host
