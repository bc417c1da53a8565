"""A pipeline whose order depends on thread scheduling has a single reader on parameter servers."""

import pytest
import tensorflow as tf

from tfdist_ext._src.data import shuffle_races
from tfdist_ext._src.parameter_server.data.worker_dataset import WorkerDataset

pytestmark = pytest.mark.quick


@pytest.mark.parametrize("reopens", [False, True])
def test_the_chief_reads_a_shuffle_that_two_threads_reopen(reopens):
    rows = tf.data.Dataset.range(8).shuffle(8, seed=1)
    if reopens:
        rows = rows.shuffle(8, seed=2)
    rows = rows.rejection_resample(lambda row: row % 2, [0.4, 0.6], [0.5, 0.5], seed=3).batch(2).prefetch(1)
    assert WorkerDataset.from_dataset(rows, 2).fed_by_chief == (
        shuffle_races.DESCRIPTION if reopens else None
    )
