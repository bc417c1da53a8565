"""The memory estimate equals what workers hold, allocates nothing large and has no side effects."""

import functools
import random

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist_ext
from benchmarks.model_parallel.task import held_bytes
from tests.synchronous.model_parallel import composed, programs
from tfdist_ext import Layout, layers

pytestmark = pytest.mark.processes
estimate = functools.partial(tfdist_ext.estimate_memory, num_workers=2, global_batch_size=8)


def compiled(*stack, optimizer="adam", kind=keras.Sequential, **options):
    model = kind(list(stack), **options)
    model.compile(optimizer, "mse")
    return model


def pair(width=4, **options):
    column = layers.ColumnParallelDense(4 * width, "relu", use_bias=False)
    return compiled(keras.Input([width]), column, layers.RowParallelDense(width, use_bias=False), **options)


def staged(**options):
    stack = [keras.layers.Dense(units, "relu") for units in (7, 5, 9, 3)]
    return compiled(keras.Input([3]), *stack, kind=tfdist_ext.PipelineModel, **options)


def with_tied_table():
    tokens = keras.Input([3], dtype="int64")
    return compiled(tokens, *composed.tied(), kind=tfdist_ext.PipelineModel, stages=[3, 2])


def table():
    rows = layers.ShardedEmbedding(1001, 4, shard_over_workers=True)
    return compiled(keras.Input([3], dtype="int64"), rows, keras.layers.Dense(2))


ZERO = {"shard_optimizer": True}
CASES = {
    **{
        f"zero {name}": (functools.partial(programs.compiled, optimizer=name), 2, ZERO)
        for name in ("adam", "everything", "lamb", "adafactor", "muon")
    },
    "weights": (programs.compiled, 2, {"shard_weights": True}),
    "weights x zero": (
        functools.partial(programs.compiled, optimizer="everything"),
        3,
        {"shard_weights": True, **ZERO},
    ),
    "weights table": (table, 2, {"shard_weights": True}),
    "zero table": (table, 2, ZERO),
    "tensor": (programs.compiled, 2, {"tensor": 2}),
    "pipeline": (staged, 2, {"pipeline": 2}),
    "data x tensor x zero": (programs.compiled, 4, {"tensor": 2, **ZERO}),
    "data x pipeline x zero": (staged, 4, {"pipeline": 2, **ZERO}),
    "tensor x pipeline": (with_tied_table, 4, {"tensor": 2, "pipeline": 2}),
    "data x tensor x pipeline x zero": (with_tied_table, 8, {"tensor": 2, "pipeline": 2, **ZERO}),
}


def held(case):
    build, _, options = CASES[case]
    with programs.strategy_of(**options).scope():
        model = build()
        model.optimizer.build(model.trainable_variables)
    return [held_bytes(model.weights), held_bytes(model.optimizer.variables)]


@pytest.mark.full
@pytest.mark.usefixtures("float64")
@pytest.mark.parametrize("case", CASES)
def test_weights_and_slots_equal_those_of_the_fullest_worker(case, worker_pool):
    build, count, options = CASES[case]
    layout = Layout(tensor=options.get("tensor", 1), pipeline=options.get("pipeline", 1))
    (one,) = estimate(
        build,
        num_workers=count,
        global_batch_size=1,
        layout=layout,
        shard_optimizer="shard_optimizer" in options,
        shard_weights="shard_weights" in options,
    )
    workers = worker_pool.run(held, num_workers=count, timeout_seconds=240, case=case)
    assert [one.weight_bytes, one.optimizer_bytes] == max(workers, key=sum)


def test_a_model_of_512_gibibytes():
    width, size, counters = 2**17, 2**39, 12
    data, sharded, tensor = estimates = estimate(lambda: pair(width))
    # Per example: the input, four widths of hidden units, and the output twice.
    expected = size, size, 2 * size + counters, 4 * 7 * width * 4, size
    assert data == tfdist_ext.MemoryEstimate(Layout(data=2), False, *expected)
    assert sharded.total_bytes == data.total_bytes - size
    expected = size // 2, size // 2, size + counters, 8 * 5 * width * 4, 0
    assert tensor == tfdist_ext.MemoryEstimate(Layout(data=1, tensor=2), False, *expected)
    assert str(estimates).splitlines()[3].split()[:4] == ["tensor=2", "False", "256.0", "GiB"]


@pytest.mark.parametrize("schedule, examples", [("gpipe", 8), ("1f1b", 2)])
def test_pipeline_keeps_the_micro_batches_in_flight(schedule, examples):
    build = functools.partial(
        pair, 2**17, kind=tfdist_ext.PipelineModel, num_micro_batches=8, schedule=schedule
    )
    (first,) = estimate(build, layout=Layout(pipeline=2))
    assert (first.weight_bytes, first.activation_bytes) == (2**38, examples * 5 * 2**17 * 4)


def test_tensor_parallelism_divides_each_stage():
    def build():
        stack = [layer for _ in range(2) for layer in pair(width).layers]
        return compiled(keras.Input([width]), *stack, kind=tfdist_ext.PipelineModel, num_micro_batches=8)

    width = 2**17
    (first,) = estimate(build, num_workers=4, layout=Layout(tensor=2, pipeline=2))
    # Two examples in flight, each with the input, half of the four widths of hidden units, and the output.
    assert (first.weight_bytes, first.activation_bytes) == (2**38, 2 * 4 * width * 4)


@pytest.mark.full
def test_the_table_tells_of_sharded_weights_and_of_omitted_methods():
    def build():
        return compiled(keras.Input([2**14]), *(keras.layers.Dense(2**14, use_bias=False) for _ in range(16)))

    (one,) = estimate(build, num_workers=8, shard_weights=True)
    assert (one.weight_bytes, one.gradient_bytes, one.buffer_bytes) == (2**31, 2**31, 6 * 2**30)
    *_, sharded, tensor, pipeline = str(estimate(build, num_workers=8)).splitlines()
    assert sharded == "With shard_weights=True, the total is 14.0 GiB."
    assert "tensor=2" in tensor and "no tensor-parallel weights" in tensor
    assert "pipeline=2" in pipeline and "PipelineModel" in pipeline


@pytest.mark.full
def test_later_models_are_unaffected():
    def build():
        noise = keras.random.normal([]).numpy() + np.random.rand() + random.random()
        stack = keras.layers.Normalization(), keras.layers.Rescaling(noise), keras.layers.Dropout(0.5)
        return compiled(keras.Input([3]), *stack, keras.layers.Dense(2))

    def outcome(before):
        keras.backend.clear_session(free_memory=False)
        keras.utils.set_random_seed(1)
        build()
        before()
        model = build()
        return [v.path for v in model.variables], model(tf.ones([2, 3]), training=True).numpy().tolist()

    assert outcome(lambda: estimate(build)) == outcome(lambda: None)


def test_input_spec_builds_a_subclassed_model():
    class Scorer(keras.Model):
        def __init__(self):
            super().__init__()
            self.table, self.norm = keras.layers.Embedding(2**34, 4), keras.layers.BatchNormalization()
            self.compile("sgd", "mse")

        def call(self, inputs):
            return self.norm(self.table(inputs["ids"]))

    one, _ = estimate(Scorer, input_spec={"ids": tf.TensorSpec([None, 5], "int64")})
    assert (one.weight_bytes, one.gradient_bytes) == (16 * (2**34 + 4), 16 * (8 * 5 + 2))


@pytest.mark.parametrize(
    "build, options, message",
    [
        (None, {}, "must be a function"),
        (keras.Sequential, {}, "compiled with an optimizer"),
        (pair, {"num_workers": 0}, "`num_workers` must be a positive"),
        (pair, {"layout": Layout(tensor=3)}, "a multiple of 3 workers"),
        (pair, {"layout": Layout(pipeline=2)}, "PipelineModel.*shard_weights=True"),
        (pair, {"layout": Layout(tensor=17), "num_workers": 17}, "only 16 units"),
        (staged, {"layout": Layout(tensor=2)}, "no tensor-parallel weights.*shard_weights=True"),
        (lambda: pair(optimizer="lamb"), {"layout": Layout(tensor=2)}, "elementwise"),
        (lambda: pair(optimizer="lamb"), {"shard_weights": True}, "elementwise"),
        (pair, {"layout": Layout(tensor=2), "shard_weights": True}, "unsupported with"),
        (lambda: pair()(tf.ones([1, 4])), {}, "read a weight"),
        (lambda: compiled(keras.layers.Dense(1)), {}, "input_spec"),
        (lambda: compiled(keras.Input([None, 2]), keras.layers.Dense(1)), {}, "input_spec"),
    ],
)
def test_errors(build, options, message):
    with pytest.raises(ValueError, match=message):
        estimate(build, **options)


def test_an_existing_optimizer_is_not_built():
    optimizer = keras.optimizers.Adam()
    with pytest.raises(ValueError, match="new model and optimizer"):
        estimate(lambda: pair(optimizer=optimizer))
    assert not optimizer.built
