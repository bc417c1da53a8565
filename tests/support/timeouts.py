"""Gives every test a timeout that also ends a hang in native code, and the processes that the test started.

pytest-timeout provides the marker and `--timeout`. Its own timers are replaced: a signal handler cannot run while
TensorFlow blocks the main thread, and its thread leaves child processes running and loses its output under xdist.
"""

import contextlib
import faulthandler
import os
import threading

import psutil
import pytest

from tests.support import tiers

# Setup and teardown count, so these also cover the fixtures that a whole file shares.
SECONDS = {"quick": 600, "ci": 900, "full": 3600}
# Native code that holds the interpreter lock also blocks the timer. This much later, `faulthandler` exits.
_BACKSTOP_SECONDS = 30

_STDERR = pytest.StashKey[int]()
_SETTINGS = pytest.StashKey[object]()
_TIMER = pytest.StashKey[threading.Timer]()


def pytest_configure(config):
    """Keeps the real standard error, which is captured while tests run."""
    config.stash[_STDERR] = os.dup(2)
    config.add_cleanup(lambda: os.close(config.stash[_STDERR]))


def pytest_collection_modifyitems(config, items):
    """Applies the tier's timeout, unless the test or the command line sets one."""
    if not config.pluginmanager.hasplugin("timeout") or config.getoption("timeout") is not None:
        return
    for item in items:
        if not item.get_closest_marker("timeout"):
            item.add_marker(pytest.mark.timeout(SECONDS[tiers.tier_of(item)]))


@pytest.hookimpl(optionalhook=True)
def pytest_timeout_set_timer(item, settings):
    """Starts the timers, except under `--pdb`."""
    if not item.config.getoption("usepdb"):
        timer = threading.Timer(settings.timeout, _expire, (item, settings.timeout))
        timer.daemon = True
        timer.start()
        item.stash[_SETTINGS], item.stash[_TIMER] = settings, timer
        stderr = item.config.stash[_STDERR]
        faulthandler.dump_traceback_later(settings.timeout + _BACKSTOP_SECONDS, exit=True, file=stderr)
    return True


@pytest.hookimpl(optionalhook=True)
def pytest_timeout_cancel_timer(item):
    """Stops the timers."""
    if timer := item.stash.get(_TIMER, None):
        del item.stash[_TIMER]
        faulthandler.cancel_dump_traceback_later()
        timer.cancel()
        timer.join()
    return True


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_teardown(item):
    """Restarts the timers for the teardown of a failed test, because pytest-timeout stops them at a failure."""
    if _SETTINGS in item.stash and _TIMER not in item.stash and not item.stash[_SETTINGS].func_only:
        pytest_timeout_set_timer(item, item.stash[_SETTINGS])


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_make_scheduler(config, log):
    """Continues after the test that ended a worker. `--dist loadfile` would run it again on each new worker."""
    if config.getoption("dist") != "loadfile":
        return None
    from xdist.scheduler import LoadFileScheduling

    class Scheduling(LoadFileScheduling):
        def remove_node(self, node):
            files = self.assigned_work[node].values()
            pending = [(tests, name) for tests in files for name, is_done in tests.items() if not is_done]
            if not pending:
                return super().remove_node(node)
            tests, crashed = pending[0]
            tests[crashed] = True
            super().remove_node(node)
            return crashed

    return Scheduling(config, log)


def _expire(item, seconds):
    import pytest_timeout

    if pytest_timeout.is_debugging():
        faulthandler.cancel_dump_traceback_later()
        return
    stderr = item.config.stash[_STDERR]
    try:
        os.write(stderr, f"\nTimeout: {item.nodeid} did not finish within {seconds:g} s.\n".encode())
        faulthandler.dump_traceback(stderr)
        _kill_descendants()
    finally:
        os._exit(1)


def _kill_descendants():
    """Stops all of them first, so that no launcher replaces a killed task."""
    stopped = set()
    while running := set(psutil.Process().children(recursive=True)) - stopped:
        for process in running:
            with contextlib.suppress(psutil.Error):
                process.suspend()
        stopped |= running
    for process in stopped:
        with contextlib.suppress(psutil.Error):
            process.kill()
