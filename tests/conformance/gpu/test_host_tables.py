"""On GPU workers, a sharded table is held once, in host memory, and only the rows of a batch reach the GPUs."""

import functools
import os

import keras
import numpy as np
import pytest
from keras import layers, optimizers

import tfdist_ext
from tests.support.gpu_emulator import traffic
from tests.support.tiers import short
from tests.synchronous.mirrored import oracle
from tests.synchronous.mirrored.conftest import float64  # noqa: F401
from tfdist_ext._src.base import compat
from tfdist_ext._src.sharding import sparse_gradients
from tfdist_ext.layers import (
    DynamicEmbedding,
    EmbeddingCollection,
    FeatureConfig,
    ShardedEmbedding,
    TableConfig,
)

pytestmark = [pytest.mark.processes, pytest.mark.gpu, pytest.mark.usefixtures("float64")]

NUM_ROWS = 4000
EVERYTHING = {"weight_decay": 0.1, "global_clipnorm": 0.1, "use_ema": True, "ema_overwrite_frequency": 2}
OPTIMIZERS = {
    "adagrad": lambda: optimizers.Adagrad(0.1),
    "clipnorm": lambda: optimizers.Adagrad(0.1, clipnorm=0.01),
    "everything": lambda: optimizers.LossScaleOptimizer(optimizers.Adam(0.01, **EVERYTHING)),
    "accumulating": lambda: optimizers.Nadam(0.01, gradient_accumulation_steps=2, global_clipnorm=0.1),
    "row_wise": lambda: tfdist_ext.optimizers.RowWiseAdagrad(0.1, global_clipnorm=0.1, use_ema=True),
}


def train(on_workers=False, kind="fixed", optimizer="adagrad", arguments=(), **options):
    """Returns the results of two epochs, whose last batch leaves replicas without examples, and one step's counts."""
    keras.config.set_floatx("float64")
    strategy = tfdist_ext.MultiWorkerMirroredStrategy(**dict(arguments)) if on_workers else oracle.mirrored(1)

    def build():
        table = functools.partial(DynamicEmbedding if kind == "dynamic" else ShardedEmbedding, NUM_ROWS, 4)
        ids = keras.Input((2,), dtype="int64")
        # A replica without examples computes an invalid ID from its zeros.
        rows = [table(shard_over_workers=True)(ids[:, i] - 2 * NUM_ROWS) for i in range(2)]
        if kind == "collection":
            tables = {name: TableConfig(NUM_ROWS // 2, 4, raw_ids=name > "b") for name in "abcd"}
            features = {name: FeatureConfig(name, combiner="mean") for name in tables}
            rows = list(
                EmbeddingCollection(tables, features)(dict.fromkeys(tables, ids // 2 - NUM_ROWS)).values()
            )
        model = keras.Model(ids, layers.Dense(1)(layers.Dense(3, "tanh")(layers.Concatenate()(rows))))
        for table in model.trainable_weights[:2]:
            sparse_gradients.mark_summed(table)  # As on several replicas.
        model.compile(OPTIMIZERS[optimizer](), "mse", **options)
        return model

    random = np.random.default_rng(0)
    data = oracle.batched(
        (random.zipf(1.5, (25, 2)) % NUM_ROWS + 2 * NUM_ROWS, random.normal(size=(25, 1))), 4
    )
    step = traffic.OfStep(options.get("steps_per_execution", 1))
    callbacks = [step] if on_workers and "EMULATED_GPUS" in os.environ else []
    result = oracle.train(strategy, build, data, evaluates=False, callbacks=callbacks)
    model = result.pop("model")
    values = [compat.stored(variable) for variable in (*model.weights, *model.optimizer.variables)]
    for value in values:
        copies = [copy.numpy() for copy in getattr(value, "values", ())]
        assert all(np.array_equal(copy, copies[0]) for copy in copies)
    large = [part for value in values if value.shape[:1] == [NUM_ROWS] for part in compat.parts_of(value)]
    return {
        **result,
        "places": sorted({(type(part).__name__, part.device[-5:]) for part in large}),
        "python": sum(map(traffic.is_python, step.events)),
        "to host": sum(event.kind == "to host" and event.bytes > 0 for event in step.events),
        # Those with a byte for each row of a table.
        "large": [list(event) for event in step.events if "GPU" in event.device and event.bytes >= NUM_ROWS],
    }


# By name: the options of the program, and those that only workers get.
CASES = {
    "everything": ({"optimizer": "everything"}, {}),
    "dynamic": ({"kind": "dynamic"}, {}),
    "collection": ({"kind": "collection"}, {}),
    "collection everything": ({"kind": "collection", "optimizer": "everything"}, {"gpus_per_worker": 1}),
    "dynamic everything": ({"kind": "dynamic", "optimizer": "everything"}, {"jit_compile": False}),
    "accumulating": ({"optimizer": "accumulating"}, {"jit_compile": True}),
    "clipnorm in a loop": ({"optimizer": "clipnorm"}, {"steps_per_execution": 2}),
    "row-wise on the ring": ({"optimizer": "row_wise"}, {"arguments": {"all_reduce": "ring"}}),
    "sharded optimizer": ({"optimizer": "everything"}, {"arguments": {"shard_optimizer": True}}),
    "one GPU each": ({"optimizer": "everything"}, {"gpus_per_worker": 1, "jit_compile": True}),
}


@pytest.mark.parametrize("name", short(["row-wise on the ring"], CASES))
def test_tables_stay_in_host_memory(name, gpus):
    options, of_workers = CASES[name]
    expected = train(**options)
    for result in gpus.call(train, on_workers=True, num_workers=2, **options, **of_workers):
        oracle.assert_same_run(result, expected, 50 * oracle.TOLERANCE)
        assert [tuple(place) for place in result["places"]] == [("ResourceVariable", "CPU:0")]
        assert result["large"] == []


@pytest.mark.full
@pytest.mark.parametrize("kind", ["fixed", "dynamic"])
def test_python_calls_do_not_grow_with_the_gpus(kind, emulated_gpus):
    for count in (1, 2):
        for result in emulated_gpus.call(
            train, on_workers=True, kind=kind, num_workers=2, gpus_per_worker=count
        ):
            assert result["python"] == 3  # IDs, rows and gradients.
            assert result["to host"] <= 24 * count  # The whole step, with two tables.
