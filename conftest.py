"""Fixtures that several folders share."""

import compileall
import functools
import gc
import signal
import sys

import hypothesis
import pytest
from hypothesis.internal.conjecture import providers

from tests.support import preloaded, tiers

pytest_plugins = ["tests.support.durations", "tests.support.timeouts"]

# No result depends on speed or chance. `--hypothesis-profile random` searches with new examples.
hypothesis.settings.register_profile(
    "random", deadline=None, derandomize=False, suppress_health_check=[hypothesis.HealthCheck.too_slow]
)
hypothesis.settings.register_profile(
    "seeded", hypothesis.settings.get_profile("random"), derandomize=True, database=None
)
hypothesis.settings.load_profile("seeded")
# Hypothesis also draws constants from the imported source files, so the examples would depend on the tests that
# ran before. It has no setting for that.
providers._get_local_constants = lambda: providers._local_constants


@pytest.fixture(scope="session")
def worker_pool():
    """Started worker processes for the whole run; see `tfdist_ext.testing.WorkerPool`."""
    from tfdist_ext.testing import WorkerPool

    with WorkerPool() as pool:
        # The deadline only has to end a hang, and a busy machine can be several times slower.
        pool.run = functools.partial(pool.run, timeout_seconds=240)
        yield pool


@pytest.fixture(scope="session", autouse=True)
def private_state_directory(tmp_path_factory):
    """Keeps the key of loopback workers out of the user's home directory."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("XDG_STATE_HOME", str(tmp_path_factory.mktemp("state")))
        yield


@pytest.fixture
def preloaded_python():
    """Python programs that a test starts do not import TensorFlow each for itself; see tests/support/preloaded."""
    with preloaded.everywhere():
        yield


@pytest.fixture(scope="module", autouse=True)
def reset_global_state():
    """Clears the global seed and dtype policy after each file, because files reach a worker in any order."""
    yield
    if tensorflow := sys.modules.get("tensorflow"):
        tensorflow.random.set_seed(None)
    if keras := sys.modules.get("keras"):
        keras.config.set_floatx("float32")
        keras.backend.clear_session(free_memory=False)


@pytest.fixture(autouse=True)
def forget_retracing():
    """Keeps TensorFlow's retracing warning independent of earlier tests, whose traces of the same code it counts."""
    if functions := sys.modules.get("tensorflow.python.eager.polymorphic_function.polymorphic_function"):
        functions._frequent_tracing_detector_manager._detectors.clear()


def pytest_addoption(parser):
    """Adds `--tier`."""
    parser.addoption(
        "--tier",
        action="append",
        choices=[*tiers.TIERS, "all"],
        help="Tier to run; may be repeated. Default: quick; quick and ci with paths or -k; all with test IDs or -m.",
    )


def pytest_configure(config):
    """Prepares the processes that tests start."""
    # A shell's background jobs ignore SIGINT, and their children would inherit that.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    # With PYTHONDONTWRITEBYTECODE, common in containers, each of them would compile the package again.
    compileall.compile_dir(config.rootpath / "tfdist_ext", quiet=2)


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_setupnodes():
    """Imports TensorFlow once for the programs of all pytest-xdist workers."""
    preloaded.share_with_children()


def pytest_collection_modifyitems(config, items):
    """Deselects the tests of other tiers."""
    # Test IDs and `--last-failed` collect only some cases of a test.
    if not any("::" in target for target in config.args) and not config.getoption("lf", False):
        tiers.check_ci_cases(items)
    selected = tiers.selected_tiers(config)
    config.hook.pytest_deselected(items=[item for item in items if tiers.tier_of(item) not in selected])
    items[:] = [item for item in items if tiers.tier_of(item) in selected]


def pytest_collection_finish():
    """Hides what was imported from the garbage collector, which `clear_session` calls before every test: 0.5 s each."""
    preloaded.share_with_worker_pools()
    gc.collect()
    gc.freeze()
