"""A pytest plugin that creates strategies before Keras' tests, and enters a scope after each test's own `setUp`."""

import importlib.util
import json
import os
import sys
import tempfile
import types
import unittest

import pytest
import tensorflow as tf

VARIABLE = "TFDIST_EXT_TESTS_PEERS"


def _mirrored():
    import tfdist_ext

    return tfdist_ext.MirroredStrategy(["CPU:0", "CPU:1"])


def _parameter_servers():
    import tfdist_ext

    cluster = tfdist_ext.cluster.in_process(2, 1)
    return tfdist_ext.ParameterServerStrategy(cluster, update_policy=tfdist_ext.BoundedStaleness(0))


def _outside():
    """Uses each feature that patches Keras or TensorFlow, and returns no strategy."""
    import keras

    import tfdist_ext

    _parameter_servers()
    _mirrored()
    tfdist_ext.MultiWorkerMirroredStrategy()
    model = keras.Sequential([keras.Input((1,)), keras.layers.Dense(1)])
    with tempfile.TemporaryDirectory() as folder:
        state = tfdist_ext.checkpoint.TrainingState(model=model, dataset=tf.data.Dataset.range(1))
        tfdist_ext.checkpoint.TrainingCheckpointManager(state, folder).keras_callback()
    with tfdist_ext.placement.on("/CPU:0"):
        keras.layers.Dense(1)
    tf.function(tfdist_ext.placement.on("/CPU:0")(lambda: tf.constant(1.0)))()


# Each returns the strategy in whose scope the tests run, or None. The first does not import tfdist_ext.
PLACES = {
    "one_device": lambda: None,
    "outside": _outside,
    "mirrored": _mirrored,
    "parameter_servers": _parameter_servers,
}


def _pretend_to_have(*names):
    """Lets modules be imported that some of a file's tests need, and skips those tests."""
    importlib.import_module("keras")  # It looks by itself, and must not find them.

    class Absent(types.ModuleType):
        def __getattr__(self, attribute):
            if attribute.startswith("__"):
                raise AttributeError(attribute)
            pytest.skip(f"needs {self.__name__}, which is not installed")

    for name in names:
        if importlib.util.find_spec(name) is None:
            sys.modules[name] = Absent(name)


def pytest_configure(config):
    """Makes the strategy, once, and has unittest enter it."""
    settings = json.loads(os.environ[VARIABLE])
    # Keras' repository has it in a file that its package does not bring.
    module = types.ModuleType("conftest")
    module.skip_if_backend = lambda name, reason: pytest.mark.skipif(name == "tensorflow", reason=reason)
    sys.modules["conftest"] = module
    _pretend_to_have("jax", "torch", "grain")
    (cpu,) = tf.config.list_physical_devices("CPU")
    tf.config.set_logical_device_configuration(cpu, [tf.config.LogicalDeviceConfiguration()] * 2)
    config.peers_results, config.peers_file = [], settings["results"]
    strategy = PLACES[settings["place"]]()
    if strategy is None:
        return
    call = unittest.TestCase._callTestMethod

    def in_scope(case, method):
        with strategy.scope():
            return call(case, method)

    unittest.TestCase._callTestMethod = in_scope


def pytest_runtest_logreport(report):
    """Keeps what became of each test."""
    if report.when == "call" or report.outcome != "passed":
        words = "" if report.passed else str(report.longrepr).strip().split("\n")[-1][:300]
        error = ""
        if report.failed:
            crash = getattr(report.longrepr, "reprcrash", None)
            error = "" if crash is None else crash.message.split("\n")[0][:300]
        _results.append([report.nodeid.split("/")[-1], report.outcome, error or words])


_results: list = []


def pytest_sessionfinish(session):
    """Writes them."""
    with open(session.config.peers_file, "w", encoding="utf-8") as file:
        json.dump(_results, file)
