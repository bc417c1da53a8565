"""Large weights are fingerprinted on their parameter servers, without memory per row."""

import keras
import numpy as np
import pytest
import tensorflow as tf

from tests.checkpoint.long_jobs.scripts import servers
from tfdist_ext._src.checkpoint.tensors import row_changes, weight_digests

pytestmark = pytest.mark.processes


@pytest.mark.parametrize("dtype", ["float32", "float64", "bfloat16", "int8"])
def test_a_digest_depends_on_every_element_and_the_order(dtype, monkeypatch):
    monkeypatch.setattr(row_changes, "_CHUNK_BYTES", 4 * tf.as_dtype(dtype).size)
    values = [np.zeros((5, 2)), *np.eye(10).reshape(10, 5, 2), np.zeros((5, 2))]
    found = row_changes.digests([tf.Variable(tf.cast(value, dtype)) for value in values])
    assert len(set(found)) == 11 and found[0] == found[-1]


def edit_large_weights():
    with servers().scope():
        weights = [keras.Variable("zeros", (size, 1)) for size in (2_000_000, 3, 2_000_000)]
    before = weight_digests.of_variables(weights)
    for weight in weights:
        weight.value[-1].assign([1.0])
        assert weight_digests.changed(weight_digests.of_variables(weights), before) == {id(weight)}
        weight.value[-1].assign([0.0])
    # A stored fingerprint of another kind is not evidence of an edit.
    stored = [f"{weight.shape}:0" for weight in weights]
    assert list(weight_digests.comparable(before, stored)) == [id(weights[1])]
    assert weight_digests.comparable(before, list(before.values())) == before


def test_edits_on_servers(chiefs):
    chiefs.run(edit_large_weights, num_workers=1, timeout_seconds=300)
