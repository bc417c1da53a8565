"""Tensor, pipeline and data parallelism together equal one device in float64, and have portable checkpoints."""

import functools

import pytest

from tests.model_parallel import composed
from tests.single_host import oracle
from tests.tiers import short

pytestmark = pytest.mark.usefixtures("float64")

BOTH, EIGHT = {"tensor": 2, "pipeline": 2}, {"num_workers": 8}
ZERO, TENSORFLOW = {"shard_optimizer": True}, {"all_reduce": "tensorflow"}
# By name: the arguments of the strategy, the options of the program, and those that only the workers get.
CASES = {
    **{name: (BOTH, {"model": name}, {}) for name in composed.MODELS if name != "random"},
    "plain first": (BOTH, {"model": "plain first", "optimizer": "sgd"}, {}),
    "everything": (BOTH, {"model": "tied", "optimizer": "everything"}, {}),
    "clipnorm": (BOTH, {"model": "tied", "optimizer": "clipnorm"}, {}),
    "weighted": (BOTH, {"reduction": "mean_with_sample_weight", "weighted": True}, {}),
    "eager": (BOTH, {"model": "tied"}, {"run_eagerly": True}),
    "loop": (BOTH, {}, {"steps_per_execution": 2}),
    "xla": (BOTH, {}, {"jit_compile": True}),
    "tensorflow": (BOTH | TENSORFLOW, {"model": "gathered"}, {"fresh": True}),
    "tensorflow static": (BOTH | TENSORFLOW, {"static": True}, {"fresh": True, "steps_per_execution": 2}),
    "three stages": ({"tensor": 2, "pipeline": 3}, {"model": "transformer"}, {"num_workers": 6}),
    "data": (BOTH, {"model": "transformer"}, EIGHT),
    "data zero": (BOTH | ZERO, {"model": "tied", "optimizer": "everything"}, EIGHT),
    "data zero tensorflow": (
        BOTH | ZERO | TENSORFLOW,
        {"model": "tied", "static": True},
        {"fresh": True, **EIGHT},
    ),
}
reference = functools.cache(functools.partial(composed.run, None))


@pytest.fixture
def run(worker_pool):
    return functools.partial(
        worker_pool.run, composed.on_workers, num_workers=4, timeout_seconds=600, strategy=BOTH
    )


@pytest.mark.parametrize("name", short([], CASES))
def test_fit_evaluate_and_predict(name, run):
    strategy, options, of_workers = CASES[name]
    expected = reference(**options)
    for result in run(strategy=strategy, **options, **of_workers):
        oracle.assert_same_run(result, expected, 1e-12)
