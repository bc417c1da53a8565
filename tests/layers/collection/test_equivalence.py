"""In float64, a collection equals a layer per feature, and every strategy equals one device."""

import functools

import numpy as np
import pytest

from tests.layers.collection import programs
from tests.parameter_server.in_process.conftest import chief as chief
from tests.synchronous.mirrored import oracle

pytestmark = [pytest.mark.processes, pytest.mark.usefixtures("float64")]

# By name: the options of the program, and those that only the workers get.
CASES = {
    **{name: ({"optimizer": name}, {}) for name in programs.OPTIMIZERS},
    **{name: ({"model": name}, {}) for name in programs.MODELS if name != "Ranker"},
    "one lacks numba": ({}, {"has_kernels": (True, False)}),
    "replicated": ({}, {"shard_over_workers": False, "has_kernels": (True, False)}),
    "three workers": ({}, {"num_workers": 3}),
    "two devices each": ({"optimizer": "scaled"}, {"devices": 2}),
    "tensorflow collectives": ({}, {"all_reduce": "tensorflow", "fresh": True}),
    "eager": ({}, {"compiling": {"run_eagerly": True}}),
    "steps_per_execution": ({}, {"compiling": {"steps_per_execution": 2}}),
}
alone = functools.cache(functools.partial(programs.run, None))


@pytest.mark.full
@pytest.mark.parametrize("optimizer", ["adagrad", "row_wise", "lazy", "global_clipnorm"])
def test_training_equals_a_layer_per_feature(optimizer):
    one = alone(optimizer=optimizer, evicts=False)
    many = alone(optimizer=optimizer, evicts=False, kind=programs.LayerPerFeature)
    np.testing.assert_allclose(one["history"]["loss"], many["history"]["loss"], rtol=0, atol=1e-12)
    np.testing.assert_allclose(one["weights"][-1], many["weights"][-1], rtol=0, atol=1e-12)


@pytest.mark.full
@pytest.mark.parametrize("name", CASES)
def test_workers(name, worker_pool):
    options, of_workers = CASES[name]
    for result in worker_pool.run(programs.on_workers, timeout_seconds=400, **options, **of_workers):
        oracle.assert_same_run(result, alone(**options), 1e-12)
        assert result["serial"] == []


@pytest.mark.full
@pytest.mark.parametrize("count", [1, 2])
def test_local_replicas(count):
    oracle.assert_same_run(programs.run(oracle.mirrored(count)), alone(), 1e-12)


@pytest.mark.full
@pytest.mark.parametrize("optimizer", ["adagrad", "lazy", "row_wise"])
def test_parameter_servers(optimizer, chief):
    oracle.assert_same_run(chief(programs.on_servers, optimizer=optimizer), alone(optimizer=optimizer), 1e-12)


def test_workers_must_have_the_same_features(worker_pool):
    worker_pool.run(programs.rejects_another_order_of_features, timeout_seconds=240)


def test_every_worker_reports_an_invalid_id(worker_pool):
    worker_pool.run(programs.rejects_an_invalid_id, timeout_seconds=240)
