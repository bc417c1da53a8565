"""TensorFlow's own tests of strategies, found in its installed package, on two devices."""

import inspect
import unittest

import pytest
from tensorflow.python.distribute import strategy_test_lib

import tfdist_ext
from tests.support.four_devices import clean_keras

__all__ = ["clean_keras"]

BASES = (strategy_test_lib.DistributionTestBase, strategy_test_lib.TwoDeviceDistributionTestBase)
# It builds a graph of TensorFlow 1 around variables of TensorFlow 2; the stock strategy fails in it as well.
NOT_RUN = ("_test_minimize_loss_graph",)


def _takes_a_strategy_alone(method):
    parameters = inspect.signature(method).parameters.values()
    return len([one for one in parameters if one.default is one.empty]) == 2  # With `self`.


def _cases():
    for base in BASES:
        for name, method in inspect.getmembers(base, inspect.isfunction):
            if name.startswith("_test") and name not in NOT_RUN and _takes_a_strategy_alone(method):
                traced = "run_in_function" in inspect.signature(method).parameters
                yield from [
                    (base, name, options)
                    for options in (
                        [{"run_in_function": False}, {"run_in_function": True}] if traced else [{}]
                    )
                ]


def _run(base, name, options):
    """Returns False where the test itself says that it is for something else."""
    case = type(base.__name__, (base,), {"runTest": lambda self: None})()
    case.setUp()
    try:
        getattr(case, name)(tfdist_ext.MirroredStrategy(["CPU:0", "CPU:1"]), **options)
    except unittest.SkipTest:
        return False
    finally:
        case.tearDown()
    return True


@pytest.mark.ci_cases(
    "_test_all_reduce_mean",
    "_test_all_reduce_sum",
    "_test_call_and_merge_exceptions",
    "_test_numpy_dataset",
    "_test_replica_id",
    "_test_trainable_variable",
)
@pytest.mark.parametrize("name", sorted({name for _, name, _ in _cases()}))
def test_a_test_of_tensorflow_passes_eagerly_and_in_a_function(name):
    ran = [_run(base, found, options) for base, found, options in _cases() if found == name]
    # Its test of NumPy input is for strategies of TensorFlow 1 alone.
    assert any(ran) == (name != "_test_numpy_dataset")
