"""The workers of parameter servers divide a bucketed text pipeline, whose vocabulary is sent to them."""

import keras
import numpy as np
import pytest
import tensorflow as tf

from tests.data import text_pipelines as text
from tests.parameter_server.in_process import models
from tfdist_ext.data import shard_examples

pytestmark = pytest.mark.processes


def fit_on_buckets(cluster, log, policy, steps_per_epoch):
    """Returns how often each line was applied, the validation loss, the predictions and the tokenized lines."""
    models.in_single_precision()
    strategy = models.strategy(cluster, policy)
    vectorize = keras.layers.TextVectorization(vocabulary=list(map(str, text.IDS)))

    def tokenize(line):
        tf.print(line, output_stream=f"file://{log}")
        return vectorize(line) - 2

    def as_pair(batch):
        return tf.one_hot(batch[:, 0], text.NUM_LINES), tf.zeros([tf.shape(batch)[0], 1])

    tokens = text.shuffled().map(tokenize)
    dataset = shard_examples(
        (tokens.padded_batch(4) if steps_per_epoch else text.bucketed(tokens)).map(as_pair)
    )
    with strategy.scope():
        model = models.row_counter(text.NUM_LINES)
    model.fit(dataset, epochs=2, steps_per_epoch=steps_per_epoch, shuffle=False, verbose=0)
    with open(log) as file:
        tokenized = file.read().splitlines()
    counts = model.get_weights()[0].ravel().tolist()
    model.set_weights([np.arange(text.NUM_LINES, dtype="float32")[:, None], *model.get_weights()[1:]])
    ordered = shard_examples(
        text.lines().map(vectorize).padded_batch(4).map(lambda batch: as_pair(batch - 2))
    )
    return counts, tokenized, model.predict(ordered, verbose=0).ravel().tolist()


@pytest.mark.full
@pytest.mark.parametrize("steps_per_epoch", [None, 6])
def test_each_line_is_tokenized_and_applied_once_per_pass(chief, tmp_path, steps_per_epoch):
    counts, tokenized, predictions = chief(
        fit_on_buckets, log=str(tmp_path / "log"), policy="bounded 1", steps_per_epoch=steps_per_epoch
    )
    num_passes = 1 if steps_per_epoch else 2  # Each of the two shards has six batches of fixed size.
    assert counts == [num_passes] * text.NUM_LINES
    assert sorted(tokenized) == sorted(text.LINES * num_passes)
    assert predictions == list(range(text.NUM_LINES))
