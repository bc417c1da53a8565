"""Programs for the chief of two workers and two parameter servers."""

import contextlib
from unittest import mock

import keras
import numpy as np
import pytest
import tensorflow as tf

from tests.layers.embeddings import programs
from tests.parameter_server.in_process import models
from tests.synchronous.mirrored import oracle
from tfdist_ext._src.sharding import initial_values, sparse_gradients
from tfdist_ext._src.sharding.variable import RowShardedVariable
from tfdist_ext.layers import ShardedEmbedding

IDS = np.random.default_rng(0).integers(300, size=(16, 3))
TARGETS = np.ones((16, 1))


def large_tables():
    """Treats variables of 300 float64 values as large."""
    return mock.patch.object(initial_values, "LARGE_TABLE_BYTES", 2400)


@contextlib.contextmanager
def no_whole_tables():
    create = initial_values.InitialValue.__call__

    def create_small(initial):
        assert not initial.is_large, initial.path
        return create(initial)

    with (
        mock.patch.object(initial_values.InitialValue, "__call__", create_small),
        mock.patch.object(RowShardedVariable, "read_value", side_effect=AssertionError),
    ):
        yield


def _sparse(x, y):
    return {**x, "tags": x["tags"].to_sparse(), "weights": x["weights"].to_sparse()}, y


class Tied(programs.Ranker):
    """Also reads a whole table, which gives it a dense gradient."""

    def features(self, x):
        first = super().features(x)
        return [*first, keras.ops.matmul(first[0], keras.ops.transpose(self.items.embeddings))[:, ::50]]


class Summing(keras.Model):
    def __init__(self, *tables):
        super().__init__()
        self.tables = list(tables)

    def call(self, ids):
        return sum(keras.ops.sum(table(ids), (1, 2)) for table in self.tables)[:, None]


def _model(strategy, make_tables, optimizer="adagrad", **options):
    models.in_double_precision()
    with oracle.scope_of(strategy):
        model = Summing(*make_tables())
        model.compile(programs.OPTIMIZERS[optimizer](), "mse", **options)
    return model


def _fit(model, ids=IDS):
    model.fit(oracle.batched((ids, TARGETS[: len(ids)]), 4), verbose=0, shuffle=False)


def equals_one_device(cluster, is_large=True, is_sparse=False, **options):
    models.in_double_precision()
    strategy = models.strategy(cluster, "synchronous")
    halves = programs.dataset().unbatch().ragged_batch(4).apply(tf.data.experimental.assert_cardinality(5))
    halves = halves.map(_sparse) if is_sparse else halves
    with mock.patch.dict(programs.MODELS, Tied=Tied):
        expected = programs.run(None, **options)
        with (
            mock.patch.object(programs, "dataset", lambda: halves),
            large_tables() if is_large else contextlib.nullcontext(),
        ):
            result = programs.run(strategy, **options)
    if options.get("model") == "InBatchNegatives":
        expected["evaluation"] = {}  # Its loss depends on the batch size, and `evaluate` has no rounds.
    result["history"] = {name: result["history"][name] for name in expected["history"]}
    oracle.assert_same_run(result, expected, 1e-12)
    assert result["serial"] == []


@large_tables()
def never_whole(cluster, is_partitioned):
    partitioner = tf.distribute.experimental.partitioners.FixedShardsPartitioner(3)
    strategy = models.strategy(cluster, "bounded 0", partitioner if is_partitioned else None)
    kind = keras.layers.Embedding if is_partitioned else ShardedEmbedding
    expected = _model(None, lambda: [kind(300, 2)])(IDS - 150)
    with no_whole_tables():
        model = _model(strategy, lambda: [kind(300, 2)], "scaled")
        np.testing.assert_allclose(model.predict(IDS - 150, verbose=0), expected, rtol=0, atol=1e-12)
        np.testing.assert_array_equal(model(IDS - 150), expected)
        _fit(model)
        on_workers = model.evaluate(IDS, TARGETS, verbose=0)
        with strategy.scope():
            model.compile(loss="mse", run_eagerly=True)
        assert model.evaluate(IDS, TARGETS, verbose=0) == pytest.approx(on_workers)
    assert isinstance(model.weights[0].value, RowShardedVariable) != is_partitioned


@large_tables()
def saved_and_exported(cluster, folder):
    models.in_double_precision()
    with models.strategy(cluster, "bounded 0").scope():
        model = keras.Sequential([keras.Input((3,), dtype="int64"), ShardedEmbedding(300, 2)])
    expected = model.get_weights()[0][IDS]
    model.save(f"{folder}/model.keras")
    np.testing.assert_array_equal(keras.saving.load_model(f"{folder}/model.keras")(IDS), expected)
    model.set_weights([np.zeros((300, 2))])
    model.load_weights(f"{folder}/model.keras")
    model.export(f"{folder}/exported", verbose=False)
    tf.saved_model.save(model, f"{folder}/saved")
    return expected


def _task_of(op):
    """Is empty for the task that runs the function."""
    return op.device.partition("/device:")[0]


def _num_messages(function):
    """Counts the results of a function, and its data and control edges between tasks, except from constants."""
    graph, edges, seen = function.graph, set(), set()
    pending = [*(tensor.op for tensor in graph.outputs), *graph.control_outputs]
    while pending:
        if (op := pending.pop()) in seen:
            continue
        seen.add(op)
        for edge in (*op.inputs, *op.control_inputs):
            source = getattr(edge, "op", edge)
            pending.append(source)
            if source.type not in ("Const", "Placeholder") and _task_of(source) != _task_of(op):
                edges.add((edge.name, _task_of(op)))
    return len(graph.outputs), len(edges)


def transfers(cluster, num_tables, optimizer):
    strategy = models.strategy(cluster, "bounded 0")
    model = _model(
        strategy, lambda: [ShardedEmbedding(300 + i, 1 + i % 3) for i in range(num_tables)], optimizer
    )
    _fit(model, IDS[:4])
    model.predict(IDS, verbose=0)
    program = model.train_function._driver._program
    functions = program.traced.function, program.send, program.apply_function(1, True, False)
    return list(map(_num_messages, (*functions, model.predict_function._known[0]._program.compute_next)))


def bytes_per_step(cluster, num_lookups, transfer_dtype=None):
    strategy = models.strategy(cluster, "bounded 0", transfer_dtype=transfer_dtype)
    model = _model(strategy, lambda: [ShardedEmbedding(300, 5)] * num_lookups)
    totals = [[0, 0]]
    for ids in (np.zeros((4, 3), "int64"), np.arange(12).reshape(4, 3) * 20):
        _fit(model, ids)
        totals.append([strategy.statistics["total"][key] for key in ("bytes_pulled", "bytes_pushed")])
    return np.diff(totals, axis=0)


def invalid_id(cluster, kind, policy):
    strategy = models.strategy(cluster, policy)
    layer = ShardedEmbedding if kind == "sharded" else keras.layers.Embedding
    model = _model(
        strategy, lambda: [ShardedEmbedding(999, 2), layer(300, 2 if kind == "small" else 128, name="items")]
    )
    _fit(model)
    variables = [*model.weights, *model.optimizer.variables]
    before = [variable.numpy() for variable in variables]
    for invalid in (300, -301):
        ids = IDS[: 8 if policy == "synchronous" else 4].copy()
        ids[-1, 1] = invalid
        for run in (
            _fit,
            lambda m, x: m.predict(x, verbose=0),
            lambda m, x: m.evaluate(x, x[:, :1], verbose=0),
        ):
            with pytest.raises(
                tf.errors.InvalidArgumentError, match=rf"items/embeddings` with 300 rows.*\[{invalid}\]"
            ):
                run(model, ids)
    np.testing.assert_equal([variable.numpy() for variable in variables], before)
    _fit(model)


def dense_update_warnings(cluster):
    model = _model(models.strategy(cluster, "bounded 4"), lambda: [ShardedEmbedding(300_000, 1)], "nadam")
    with mock.patch.object(sparse_gradients, "logging") as logging:
        _fit(model)
    return logging.warning.call_count


@large_tables()
def rows_are_applied_once(cluster, policy, **options):
    """With a linear loss and a learning rate of 1, each lookup lowers its row by 1 at any staleness."""
    models.in_double_precision()
    with models.strategy(cluster, policy, **options).scope():
        model = Summing(*(ShardedEmbedding(300, width, "zeros") for width in (1, 2)))
        model.compile(keras.optimizers.SGD(1.0), keras.losses.MeanAbsoluteError("sum"))
    model.fit(IDS, -1000 * TARGETS, batch_size=2, verbose=0)
    for table in model.get_weights():
        np.testing.assert_array_equal(table[:, -1], -np.bincount(IDS.ravel(), minlength=300))
