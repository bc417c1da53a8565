"""Runs on every worker: asks a strategy and its datasets what a checkpoint asks of them, and returns plain values."""

import keras
import numpy as np
import tensorflow as tf

import tfdist_ext
from tests.conformance.places import PLACES
from tfdist_ext._src.base.contracts import ResumablePass, batch_spec_of, position_of, savable
from tfdist_ext._src.checkpoint.state.input_position import InputPosition

NUM_ROWS, BATCH = 12, 6


def of_a_strategy(place):
    """Returns what `savable` says of the strategy of a place before it has trained."""
    asked = savable(_strategy(place))
    return {
        "saves with": 1 if asked.process_group is None else asked.process_group.size,
        "own": len(asked.own_arrays),
        "not saved": dict(asked.not_saved),
        "asked to stop": asked.stop_was_requested,
        "ledger": asked.saved_ledger is not None,
    }


def own_arrays_after_a_restore():
    """Returns by how much those of a worker that compresses its gradients grew when they were restored one larger."""
    strategy = tfdist_ext.MultiWorkerMirroredStrategy(
        compression=tfdist_ext.TopK(fraction=0.5, min_elements=2)
    )
    with strategy.scope():
        model = keras.Sequential([keras.Input((4,)), keras.layers.Dense(1, use_bias=False)])
        model.compile("sgd", "mse")
    model.fit(tf.data.Dataset.from_tensors((tf.ones([4, 4]), tf.zeros([4, 1]))), verbose=0)
    before = {name: np.array(value) for name, value in savable(strategy).own_arrays.items()}
    savable(strategy).restore_own_arrays({name: value + 1.0 for name, value in before.items()})
    return [np.asarray(value) - before[name] for name, value in savable(strategy).own_arrays.items()]


def of_a_dataset(place, kind):
    """Returns the spec of a batch, and the rows before and after a cut, read by this worker.

    Where workers of parameter servers read, which no loop can do, the batch at which each of them goes on.
    """
    dataset = _DATASETS[kind](_strategy(place))
    first, second = InputPosition(dataset), InputPosition(dataset)
    assert position_of(dataset) is None and position_of(first.dataset) is first
    spec = batch_spec_of(dataset)
    assert batch_spec_of(first.dataset) == spec
    seen = {"spec": (spec.dtype.name, spec.shape.rank)}
    began = first.open()
    if isinstance(began, ResumablePass):
        assert began.leases_state() is None
        shard = {"position": 1, "end": None, "num_applied": 1, "num_dropped": 0}
        began.go_to({"shards": [shard] * began.dataset.num_shards, "pending": [], "doubtful": []})
        second.load(first.state(), within=True)
        return {**seen, "goes on at": [one["position"] for one in second.open().leases_state()["shards"]]}
    before = _rows(place, next(began))
    first.take()
    second.load(first.state(), within=True)
    return {
        **seen,
        "before": before,
        "after": [row for batch in second.open() for row in _rows(place, batch)],
    }


def _strategy(place):
    if place not in _strategies:
        _strategies[place] = PLACES[place].make() or tf.distribute.get_strategy()
    return _strategies[place]


_strategies = {}


def _rows(place, batch):
    return [int(row) for part in _strategy(place).experimental_local_results(batch) for row in part]


def _of_one_worker(context):
    rows = tf.data.Dataset.range(NUM_ROWS).shard(context.num_input_pipelines, context.input_pipeline_id)
    return rows.batch(context.get_per_replica_batch_size(BATCH))


_DATASETS = {
    "plain": lambda strategy: tf.data.Dataset.range(NUM_ROWS).batch(BATCH),
    "distributed": lambda strategy: strategy.experimental_distribute_dataset(
        tf.data.Dataset.range(NUM_ROWS).batch(BATCH)
    ),
    "of a function": lambda strategy: strategy.distribute_datasets_from_function(_of_one_worker),
}
KINDS = tuple(_DATASETS)
