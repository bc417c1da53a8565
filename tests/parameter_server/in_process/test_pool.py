"""Fast workers take more of an epoch's batches, and each example is still applied once."""

import functools

import numpy as np
import pyarrow
import pyarrow.parquet
import pytest
import tensorflow as tf

import tfdist_ext
from tests.parameter_server.in_process import models
from tests.parameter_server.in_process.test_divided_batches import Pace
from tfdist_ext._src.parameter_server.engine.paced_drivers import SimulatedDriver

pytestmark = [pytest.mark.processes, pytest.mark.full]
NUM_ROWS, BATCH_SIZE = 240, 8


def one_hot(rows):
    return tf.one_hot(rows, NUM_ROWS), tf.zeros_like(rows, tf.float32)[..., None]


def input_of(kind, folder):
    if kind == "arrays":
        return {"x": np.eye(NUM_ROWS), "y": np.zeros((NUM_ROWS, 1)), "batch_size": BATCH_SIZE}
    if kind == "parquet":
        pyarrow.parquet.write_table(pyarrow.table({"row": range(NUM_ROWS)}), f"{folder}/rows.parquet", 50)
        batches = tfdist_ext.data.parquet(folder, BATCH_SIZE, shuffle=True)
        return {"x": batches.map(lambda batch: one_hot(batch["row"]))}
    with open(f"{folder}/rows.txt", "w") as file:
        file.writelines(f"{row}\n" for row in range(NUM_ROWS))
    lines = tf.data.TextLineDataset(f"{folder}/rows.txt").shuffle(50)
    return {"x": lines.map(lambda line: one_hot(tf.strings.to_number(line, tf.int32))).batch(BATCH_SIZE)}


def counted(cluster, policy, kind, folder, size):
    models.in_single_precision()
    strategy = models.strategy(cluster, policy)
    if size == 1:
        strategy.extended.make_driver = functools.partial(SimulatedDriver, Pace())
    with strategy.scope():
        model = models.row_counter(NUM_ROWS)
    model.steps_per_execution = size
    model.fit(**input_of(kind, folder), epochs=2, verbose=0)
    workers = strategy.statistics["workers"].values()
    return model.get_weights()[0].ravel(), [worker["rows_applied"] for worker in workers]


@pytest.mark.parametrize("size", [1, 4])
@pytest.mark.parametrize(
    ("policy", "kind"),
    [
        ("asynchronous", "arrays"),
        ("asynchronous", "parquet"),
        ("bounded 4", "files"),
        ("one backup", "files"),
        (None, "parquet"),
        (None, "files"),
    ],
)
def test_a_slow_worker_does_less_of_each_epoch(chief_of_four, tmp_path, policy, kind, size):
    counts, rows = chief_of_four(counted, policy=policy, kind=kind, folder=str(tmp_path), size=size)
    np.testing.assert_array_equal(counts, np.full(NUM_ROWS, 2))
    assert size > 1 or rows[1] < 0.6 * min(rows[0], *rows[2:])
