"""Runs the tests with the mark `tpu` in a process that has emulated cores; see "TPU tests" in CONTRIBUTING.md."""

import pytest

from tests.synchronous.tpu.process import EmulatedProcess

_PROCESS = EmulatedProcess()


@pytest.hookimpl(tryfirst=True)
def pytest_pyfunc_call(pyfuncitem):
    """Takes the place of the call of a marked test."""
    if not pyfuncitem.get_closest_marker("tpu"):
        return None
    _PROCESS.run(pyfuncitem)
    return True


def pytest_sessionfinish():
    """Ends the process."""
    _PROCESS.close()
