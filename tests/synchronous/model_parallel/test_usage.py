"""Communication, files, custom loops and errors under a sharded optimizer and tensor parallelism."""

import collections
import functools
import os

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist_ext
from tests.synchronous.mirrored import oracle
from tests.synchronous.model_parallel import programs
from tfdist_ext import layers
from tfdist_ext._src.base import compat
from tfdist_ext._src.sharding import initial_values
from tfdist_ext.collectives import ProcessGroup
from tfdist_ext.testing import WorkerJobError

pytestmark = [pytest.mark.processes, pytest.mark.usefixtures("float64"), pytest.mark.full]
X = np.random.default_rng(0).normal(size=(6, 4, 8))
ORDINARY = keras.layers.MultiHeadAttention, keras.layers.Dense, keras.layers.Dense
PARALLEL = layers.HeadParallelAttention, layers.ColumnParallelDense, layers.RowParallelDense
assert_close = functools.partial(np.testing.assert_allclose, rtol=0, atol=1e-12)


def block(strategy, kinds=PARALLEL, dropout=0.0, optimizer=programs.OPTIMIZERS["adam"], seed=1):
    keras.utils.set_random_seed(seed)
    with oracle.scope_of(strategy):
        inputs = keras.Input(X.shape[1:])
        x = keras.layers.LayerNormalization()(inputs)
        x = kinds[1](16, "gelu")(kinds[0](4, 2, dropout=dropout)(x, x))
        model = keras.Model(inputs, kinds[2](8)(keras.layers.Dropout(dropout)(x)))
        model.compile(optimizer(), "mse")
    return model


def collectives_of_a_step(**arguments):
    strategy, counts = programs.strategy_of(**arguments), collections.Counter()
    model, group = block(strategy, dropout=0.2), strategy.process_group
    model.train_on_batch(X, X)

    def submit(kind, name, *rest):
        counts[kind, name.rstrip("0123456789/ ")] += 1
        return ProcessGroup._submit(group, kind, name, *rest)

    with compat.replaced(group, _submit=submit):
        model.train_on_batch(X, X)
    return dict(counts)


@pytest.mark.ci
def test_each_pair_costs_one_all_reduce_in_each_pass(worker_pool):
    assert worker_pool.run(collectives_of_a_step, tensor=2)[0] == {
        ("all_gather", "batch (2 arrays)"): 1,
        ("all_reduce", "tensor parallel/forward"): 2,
        ("all_reduce", "tensor parallel/backward"): 2,
        ("all_gather", "tensor parallel/replicated gradients (4 arrays)"): 1,
    }


def test_a_sharded_optimizer_gathers_each_bucket_that_it_scatters(worker_pool):
    counts, _ = worker_pool.run(collectives_of_a_step, shard_optimizer=True)
    assert counts["reduce_scatter", "gradients/early"] + 1 == counts["all_gather", "weights"] > 2


def files(folder, **arguments):
    strategy = programs.strategy_of(**arguments)
    model = block(strategy, seed=2)
    model.set_weights(block(None, ORDINARY).get_weights())
    model.fit(X, X, verbose=0)
    model.save(f"{folder}/model.keras")
    model.save_weights(f"{folder}/model.weights.h5")
    model.export(f"{folder}/export", verbose=False)
    with strategy.scope():
        model = keras.saving.load_model(f"{folder}/model.keras")
    model.fit(X, X, verbose=0)
    return model(X).numpy()


@pytest.mark.parametrize("arguments", [{"tensor": 2}, {"shard_optimizer": True}], ids=str)
def test_weights_and_files_are_those_of_the_ordinary_layers(worker_pool, tmp_path, arguments):
    _, continued = worker_pool.run(files, folder=str(tmp_path), timeout_seconds=240, **arguments)
    plain, other = block(None, ORDINARY), block(None, ORDINARY, seed=5)
    plain.fit(X, X, verbose=0)
    other.optimizer.build(other.trainable_variables)
    other.load_weights(tmp_path / "model.weights.h5")
    assert_close(other(X), plain(X))
    assert_close(keras.saving.load_model(tmp_path / "model.keras")(X), plain(X))
    exported = tf.saved_model.load(str(tmp_path / "export"))
    assert_close(exported.serve(X), plain(X))
    plain.fit(X, X, verbose=0)
    assert_close(continued, plain(X))


def custom_loop(**arguments):
    strategy = programs.strategy_of(**arguments) if arguments else None
    model, strategy = block(strategy), strategy or tf.distribute.get_strategy()
    # Only the input of a model copy's first worker counts.
    noise = strategy.process_group.rank if "tensor" in arguments else 0

    def step(x):
        with tf.GradientTape() as tape:
            loss = keras.losses.MeanSquaredError()(x, model(x))
        model.optimizer.apply(tape.gradient(loss, model.trainable_weights), model.trainable_weights)

    run = tf.function(lambda x: strategy.run(step, (x,)))
    for batch in strategy.experimental_distribute_dataset(oracle.batched(X + noise, 3)):
        run(batch)
    return model.get_weights()


@pytest.mark.parametrize("arguments", [{"tensor": 2}, {"shard_optimizer": True}], ids=str)
def test_custom_loops(worker_pool, arguments):
    for actual, expected in zip(worker_pool.run(custom_loop, **arguments)[1], custom_loop(), strict=True):
        assert_close(actual, expected)


def layers_and_options(tensor=1):
    strategy, (attention, column, row) = (
        (programs.strategy_of(tensor), PARALLEL) if tensor > 1 else (None, ORDINARY)
    )
    keras.utils.set_random_seed(1)
    with oracle.scope_of(strategy), compat.replaced(initial_values, LARGE_TABLE_BYTES=0):
        mask = np.random.default_rng(0).random((6, 3, 4, 2)) < 0.7
        outputs = attention(3, 2, 5, use_gate=True)(
            X, X[:, :2], attention_mask=mask, return_attention_scores=True
        )
        return [
            x.numpy()
            for x in (*outputs, column(5, "softmax")(X), row(3, lora_rank=2)(X), row(3, use_bias=False)(X))
        ]


def test_layer_options_and_chunked_initialization(worker_pool):
    for actual, expected in zip(
        worker_pool.run(layers_and_options, tensor=2)[1], layers_and_options(), strict=True
    ):
        assert_close(actual, expected)


def overflowing(**arguments):
    keras.config.set_floatx("float32")
    strategy = programs.strategy_of(floatx="float32", **arguments) if arguments else None
    kinds = [functools.partial(kind, dtype="mixed_float16") for kind in PARALLEL]
    model = block(
        strategy,
        kinds,
        optimizer=lambda: keras.optimizers.LossScaleOptimizer(keras.optimizers.SGD(0.1, 0.5), 64.0),
    )
    for factor in (1, 1e6, 1):
        model.train_on_batch(X, X * factor)
    return {"weights": model.get_weights(), "optimizer": [v.numpy() for v in model.optimizer.variables]}


@pytest.mark.parametrize("arguments", [{"tensor": 2}, {"shard_optimizer": True}], ids=str)
def test_mixed_precision_skips_the_step_that_overflows(worker_pool, arguments):
    expected = overflowing()
    assert expected["optimizer"][3] == 32  # The loss scale.
    # One unit of float16, 2**-10, for gradients below 1.
    assert oracle.largest_difference(worker_pool.run(overflowing, **arguments)[1], expected) < 1e-3


class Counting(programs.Normalized):
    def build(self, variables):
        super().build(variables)
        self.count = self.add_variable((), name="count")


def unsupported():
    strategy = programs.strategy_of(tensor=2)
    with pytest.raises(ValueError, match="no tensor-parallel weights.*shard_weights=True"):
        block(strategy, ORDINARY).fit(X, X, verbose=0)
    with pytest.raises(NotImplementedError, match="`Lamb` may use norms"):
        block(strategy, optimizer=keras.optimizers.Lamb).fit(X, X, verbose=0)
    with pytest.raises(NotImplementedError, match="belongs to no variable"):
        block(programs.strategy_of(shard_optimizer=True), optimizer=Counting).fit(X, X, verbose=0)
    with strategy.scope():
        with pytest.raises(ValueError, match="only 1 units, heads"):
            layers.HeadParallelAttention(1, 2)(X, X)
        with pytest.raises(ValueError, match="constraint"):
            layers.RowParallelDense(2, kernel_constraint="unit_norm")(X)
        with pytest.raises(ValueError, match="use `VocabularyParallelEmbedding`"):
            layers.ShardedEmbedding(9, 2, shard_over_workers=True).build()
    model = block(strategy)
    with pytest.raises(LookupError, match="nested `tf.function`"), tf.GradientTape():
        tf.function(model)(X)
    with pytest.raises(tfdist_ext.ConfigurationMismatchError, match="layout"):
        programs.strategy_of(tensor=1 + strategy.process_group.rank)
    return "raised"


def test_unsupported_programs_fail_before_training(worker_pool):
    assert worker_pool.run(unsupported, timeout_seconds=240) == ["raised"] * 2


@pytest.mark.full
def test_serialization_keeps_the_classes():
    model = block(None)
    for copy in (keras.layers.deserialize(keras.layers.serialize(model)), keras.models.clone_model(model)):
        assert list(map(type, copy.layers)) == list(map(type, model.layers))
    assert type(keras.layers.deserialize(keras.layers.serialize(model.layers[-1]))) is layers.RowParallelDense


def lose_a_worker(path, **arguments):
    strategy = programs.strategy_of(**arguments)
    die = keras.callbacks.LambdaCallback(
        on_epoch_begin=lambda epoch, logs: epoch and strategy.process_group.rank and os._exit(0)
    )
    with pytest.raises(tfdist_ext.PeerLostError) as raised:
        block(strategy).fit(X, X, epochs=2, verbose=0, callbacks=[die])
    with open(path, "w") as file:
        file.write(raised.value.task)


@pytest.mark.parametrize("arguments", [{"tensor": 2}, {"shard_optimizer": True}], ids=str)
def test_a_lost_worker(worker_pool, tmp_path, arguments):
    with pytest.raises(WorkerJobError):
        worker_pool.run(lose_a_worker, fresh=True, path=str(tmp_path / "lost"), **arguments)
    assert (tmp_path / "lost").read_text() == "worker:1"
