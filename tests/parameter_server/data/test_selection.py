"""A training step takes any batch or part from its worker's pipeline, which preprocesses nothing else."""

import random

import pytest
import tensorflow as tf

from tfdist_ext._src.parameter_server.data import selection
from tfdist_ext._src.parameter_server.data.shard_reader import ShardReader
from tfdist_ext._src.parameter_server.data.worker_dataset import WorkerDataset
from tfdist_ext._src.parameter_server.update_policies.cursors import NONE, Request
from tfdist_ext._src.parameter_server.update_policies.records import WHOLE, Part

pytestmark = pytest.mark.quick


def reader_of(dataset):
    data, reader = iter(WorkerDataset.from_dataset(dataset, 3)), ShardReader("/CPU:0")

    def read(batch, following=NONE, part=None):
        pipeline, command = reader.select(data, Request(0, batch, following, part))
        return selection.read((pipeline.iterator, pipeline.queue, tf.constant(command, tf.int64)))

    return read


def files(folder, existing):
    """Returns batches of four numbers. Preprocessing fails for a number that is not among `existing`."""
    for number in existing:
        (folder / str(number)).write_text(str(number))
    paths = tf.data.Dataset.from_tensor_slices([str(folder / str(number)) for number in range(40)])
    return paths.map(lambda path: tf.strings.to_number(tf.io.read_file(path), tf.int64), 2).batch(4)


def test_only_selected_batches_are_preprocessed(tmp_path):
    read = reader_of(files(tmp_path, [*range(4, 8), *range(20, 28)]))
    assert [int(batch[0]) for batch in (read(1, 5), read(5, 6), read(6), read(1))] == [4, 20, 24, 4]
    with pytest.raises(tf.errors.NotFoundError):
        read(8)


def test_only_the_examples_of_a_part_are_preprocessed(tmp_path):
    read, quarter = reader_of(files(tmp_path, [5, 6, 7, 12])), WHOLE // 4
    parts = [
        (1, Part(2 * quarter, WHOLE)),
        (1, Part(quarter, 2 * quarter)),
        (3, Part(0, quarter)),
        (3, Part(0, 1)),
    ]
    found = [[tensor.numpy().tolist() for tensor in read(batch, part=part)] for batch, part in parts]
    assert found == [[[6, 7], [2, 2, 4]], [[5], [1, 1, 4]], [[12], [0, 1, 4]], [[12], [0, 0, 4]]]


def test_any_sequence_of_requests_gets_its_batches():
    read, draw, batch = (
        reader_of(tf.data.Dataset.range(60).map(lambda x: x * 2).batch(1)),
        random.Random(0),
        0,
    )
    while batch < 60:
        following = batch + draw.randint(1, 4)
        assert read(batch, draw.choice([following, following, NONE])).numpy().tolist() == [2 * batch]
        batch = following if draw.random() < 0.7 else max(0, batch + draw.randint(-5, 5))
    with pytest.raises(tf.errors.OutOfRangeError):
        read(batch)


@pytest.mark.parametrize("batch", [0, 2])
def test_later_passes_have_the_order_of_one_device(batch):
    def shuffled():
        return tf.data.Dataset.range(40).shuffle(40, seed=1).map(lambda x: x * 2).batch(4)

    alone, distributed = shuffled(), WorkerDataset.from_dataset(shuffled(), 3)
    for _ in range(3):
        pipeline, command = ShardReader("/CPU:0").select(iter(distributed), Request(0, batch))
        found = selection.read((pipeline.iterator, pipeline.queue, tf.constant(command, tf.int64)))
        assert found.numpy().tolist() == list(alone)[batch].numpy().tolist()


def test_components_of_different_sizes_are_not_divided():
    batch = tf.range(4), tf.range(6)
    (first, second), span = selection.take_part(batch, Part(0, WHOLE // 2))
    assert (len(first), len(second), span.numpy().tolist()) == (4, 6, [0, 4, 4])
    assert int(selection.take_part(batch, Part(WHOLE // 2, WHOLE))[1][1]) == 0


def test_a_dataset_function_must_divide_one_order():
    def function(context):
        return tf.data.Dataset.range(9).shuffle(9).shard(3, context.input_pipeline_id).batch(1)

    with pytest.raises(ValueError, match="examples would be skipped and repeated"):
        WorkerDataset.from_function(function, 3)
