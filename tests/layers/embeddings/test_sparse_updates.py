"""A synchronous step neither copies nor scans a table that its optimizer updates by rows."""

import keras
import numpy as np
import pytest
import tensorflow as tf
from keras import optimizers

from tests.layers.embeddings import programs
from tests.support.tiers import short
from tests.synchronous.mirrored import oracle
from tfdist_ext._src.base import compat
from tfdist_ext.layers import ShardedEmbedding

ROWS = 300_001
IDS, LABELS = np.array([5, 5, 9, ROWS - 1]), np.ones((4, 2))


def model_of(replicas, optimizer, is_lazy=False):
    with oracle.mirrored(replicas).scope():
        table = (
            ShardedEmbedding(ROWS, 2, lazy=True) if is_lazy else keras.layers.Embedding(ROWS, 2, name="items")
        )
        model = keras.Sequential([keras.Input((), dtype="int64"), table])
        model.compile(optimizer(), "mse")
    return model


def address(variable):
    return np.asarray(memoryview(compat.stored(variable).values[0].read_value())).ctypes.data


@pytest.mark.ci_cases("lazy-1")
@pytest.mark.parametrize("replicas", [1, 2])
@pytest.mark.parametrize(
    "name",
    short(
        ["adagrad", "lazy", "scaled"], sorted(set(programs.OPTIMIZERS) - {"adamw", "nadam", "accumulated"})
    ),
)
def test_no_operation_computes_a_table(name, replicas, caplog):
    if name == "scaled":
        keras.config.set_dtype_policy("mixed_float16")
    model = model_of(replicas, programs.OPTIMIZERS[name], name == "lazy")
    data = oracle.batched((IDS, LABELS), 4).repeat(3)
    model.fit(data, verbose=0, shuffle=False)
    definition = compat.concrete_graphs(model.train_function)[0].as_graph_def(add_shapes=True)
    nodes = [*definition.node, *(node for inner in definition.library.function for node in inner.node_def)]
    large = {
        n.op for n in nodes for s in n.attr["_output_shapes"].list.shape if s.dim and s.dim[0].size == ROWS
    }
    assert "ReadVariableOp" in large
    assert large <= {"ReadVariableOp", "Identity"}
    addresses = {address(model.weights[0])}
    note = keras.callbacks.LambdaCallback(
        on_train_batch_end=lambda batch, logs: addresses.add(address(model.weights[0]))
    )
    model.fit(data, verbose=0, shuffle=False, callbacks=[note])
    assert len(addresses) == 1
    assert "rewrites all" not in caplog.text


@pytest.mark.parametrize(
    ("optimizer", "remedy"),
    [(optimizers.Adam, "lazy=True"), (lambda: optimizers.SGD(weight_decay=0.1), "exclude_from")],
)
def test_dense_updates_of_a_large_table_are_reported_once(optimizer, remedy, caplog):
    model_of(2, optimizer).fit(IDS, LABELS, epochs=2, verbose=0)
    assert caplog.text.count("rewrites all 2 MB of embedding table") == caplog.text.count(remedy) == 1


@pytest.mark.parametrize("replicas", [1, 2])
def test_an_invalid_id_names_the_table_and_applies_nothing(replicas):
    model = model_of(replicas, optimizers.Adagrad)
    before = model.get_weights()
    with pytest.raises(tf.errors.InvalidArgumentError, match=f"items/embeddings.*Received ID.*{ROWS}"):
        model.fit(IDS + 1, LABELS, verbose=0)
    np.testing.assert_equal(model.get_weights(), before)
    assert int(model.optimizer.iterations) == 0
