"""A shard that is initialized in chunks has the bits of the whole table."""

import numpy as np
import pytest
import tensorflow as tf
from keras import initializers

from tfdist_ext._src.sharding import initial_values, variable
from tfdist_ext._src.sharding.layout import RowLayout

pytestmark = pytest.mark.quick


def row_numbers(shape, dtype, partition_shape=None, partition_offset=(0, 0)):
    return np.indices(partition_shape or shape, dtype)[0] + partition_offset[0]


NAMES = "RandomUniform RandomNormal TruncatedNormal GlorotUniform HeNormal Zeros Ones".split()
INITIALIZERS = {
    **{name: getattr(initializers, name)() for name in NAMES},
    "untruncated": initializers.VarianceScaling(2.0, "fan_out", "untruncated_normal", seed=2**31 - 1),
    "scalar": initializers.Constant(0.1),
    "array": initializers.Constant(np.random.default_rng(0).random((403, 3))),
    "partitioned": row_numbers,
}


@pytest.fixture(autouse=True)
def small_chunks(monkeypatch):
    monkeypatch.setattr(initial_values, "LARGE_TABLE_BYTES", 0)
    monkeypatch.setattr(variable, "CHUNK_BYTES", 180)


@pytest.mark.parametrize("dtype", ["float16", "float32", "float64"])
@pytest.mark.parametrize("name", INITIALIZERS)
def test_shards_equal_the_whole_value(name, dtype):
    initial = initial_values.InitialValue(INITIALIZERS[name], (403, 3), dtype, "table")
    layout, whole = RowLayout.interleaved(403, 3), tf.convert_to_tensor(initial())
    for index in range(3):
        np.testing.assert_array_equal(
            initial.shard(layout, index), variable.rows_of_shard(whole, layout, index)
        )


def test_an_initializer_of_whole_matrices_is_reported_once(caplog):
    initial = initial_values.InitialValue(initializers.Orthogonal(), (8, 3), "float32", "items/embeddings")
    assert [initial.shard(RowLayout.interleaved(8, 2), index) for index in range(2)] == [None, None]
    assert caplog.text.count("`items/embeddings` cannot be applied in chunks") == 1


def test_freed_chunks_are_returned_during_and_after_initialization(monkeypatch):
    events = []

    def logged(shape, dtype, partition_shape=None, partition_offset=(0, 0)):
        events.append("chunk")
        return row_numbers(shape, dtype, partition_shape, partition_offset)

    monkeypatch.setattr(initial_values.heap, "trim", lambda: events.append("trim"))
    initial_values.InitialValue(logged, (150, 3), "float32", "table").shard(RowLayout.contiguous([150]), 0)
    assert events == [*["chunk"] * 8, "trim", "chunk", "chunk", "trim"]
