"""Replicated and sharded tables equal one device in float64, with a partial batch and empty replicas."""

import pytest

from tests.layers.embeddings import programs
from tests.support.tiers import short
from tests.synchronous.mirrored import oracle

pytestmark = [pytest.mark.processes, pytest.mark.usefixtures("float64")]

# By name: the options of the program, and those that only the workers get.
CASES = {
    **{name: ({"optimizer": name}, {}) for name in programs.OPTIMIZERS},
    **{name: ({"model": name}, {}) for name in programs.MODELS if name != "Ranker"},
    "replicated": ({"optimizer": "lazy", "model": "InBatchNegatives"}, {"sharded": False}),
    "three workers": ({}, {"num_workers": 3}),
    "two devices each": ({"optimizer": "scaled"}, {"devices": 2}),
    "tensorflow collectives": ({}, {"all_reduce": "tensorflow", "fresh": True}),
    "nine workers": ({"optimizer": "global_clipnorm"}, {"num_workers": 9}),
    "eager": ({}, {"run_eagerly": True}),
    "steps_per_execution": ({}, {"steps_per_execution": 2}),
    "xla": ({}, {"jit_compile": True}),
}


@pytest.mark.parametrize("name", short(["lazy"], CASES))
def test_workers(name, worker_pool):
    options, of_workers = CASES[name]
    expected = programs.run(None, **options)
    for result in worker_pool.run(programs.on_workers, timeout_seconds=240, **options, **of_workers):
        oracle.assert_same_run(result, expected, 1e-12)
        assert result["serial"] == []


@pytest.mark.full
@pytest.mark.parametrize("optimizer", ["adagrad", "sgd", "clipnorm", "clipvalue", "scaled"])
def test_one_replica_treats_repeated_ids_as_plain_keras_does(optimizer):
    one, plain = (
        programs.run(s, optimizer=optimizer, sharded=False, sums=False) for s in (oracle.mirrored(1), None)
    )
    oracle.assert_same_run(one, plain, 1e-12)


@pytest.mark.full
def test_lazy_tables_on_two_local_replicas():
    oracle.assert_same_run(*(programs.run(s, optimizer="lazy") for s in (oracle.mirrored(2), None)), 1e-12)
