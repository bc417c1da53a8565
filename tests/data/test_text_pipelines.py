"""Text and dirty data are divided among workers, in order where possible. Ranks are simulated."""

import re

import keras
import numpy as np
import pytest
import tensorflow as tf

from tests.data import text_pipelines as text
from tests.data.test_preprocessing import GROUP, examples, local, passes, resumed
from tests.support.tiers import short
from tfdist_ext._src.base import compat
from tfdist_ext._src.data import example_shards
from tfdist_ext._src.data.preprocessing import costs, deferral
from tfdist_ext._src.data.replicas import early_split
from tfdist_ext._src.parameter_server.data.shard_reader import ShardReader
from tfdist_ext._src.parameter_server.data.worker_dataset import WorkerDataset
from tfdist_ext.data import shard_examples

pytestmark = pytest.mark.ci
Dataset = tf.data.Dataset


def shard_of(data, shard, position=0):
    return [text.rows(batch) for batch in ShardReader("/CPU:0").at(data, shard, position)]


@pytest.mark.parametrize("name", short(["interleaved", "cached"], text.EXACT))
def test_parameter_server_workers_tokenize_only_their_batches(name):
    dataset = text.EXACT[name](text.tokenizer())
    assert not costs.is_expensive(deferral.defer(dataset).source)
    distributed = WorkerDataset.from_dataset(text.EXACT[name](text.tokenizer()), 2)
    assert distributed.sources[0].pending
    for _ in range(2):
        expected, data = list(map(text.rows, dataset)), iter(distributed)
        assert [shard_of(data, 0), shard_of(data, 1, 2)] == [expected[::2], expected[5::2]]


@pytest.mark.full
@pytest.mark.parametrize("name", text.EXACT)
def test_resume_continues_with_the_same_text(name):
    _, second, third = passes(text.EXACT[name](text.tokenizer()), 3)
    assert passes(resumed(lambda: text.EXACT[name](text.tokenizer()), 3)) == [second[3:], third]


@pytest.mark.full
def test_a_filter_does_not_repeat_the_work_that_its_predicate_needs():
    def count(calls, value):
        noted = tf.numpy_function(lambda one: calls.append(one) or one, [value], tf.int64, stateful=False)
        return tf.reshape(noted, [])

    parsed, decoded = [], []
    dataset = Dataset.range(12).map(lambda i: count(parsed, i)).map(lambda i: (i, count(decoded, i)))
    list(local(dataset.filter(lambda i, _: i % 3 > 0).batch(4), [1], 2))
    assert (sorted(parsed), sorted(decoded)) == (list(range(12)), [4, 5, 10, 11])


NOT_EXACT = {
    "seeded_inner_map": lambda tokenize: Dataset.range(2).flat_map(
        lambda _: text.lines().map(lambda one: tokenize(one) + tf.random.uniform([], 0, 9, tf.int64, seed=1))
    ),
    "cached_shuffle": lambda tokenize: text.shuffled().map(tokenize).cache(),
    "shuffled_cache": lambda tokenize: text.lines().map(tokenize).cache().shuffle(4, seed=1),
    "repeated_cache": lambda tokenize: text.lines().map(tokenize).cache().repeat(2),
    "filtered_tokens": lambda tokenize: text.lines().map(tokenize).filter(lambda one: tf.size(one) > 2),
    "errors": lambda tokenize: text.lines().map(tokenize).ignore_errors(),
}


@pytest.mark.parametrize("name", NOT_EXACT)
def test_the_warning_names_the_option_where_the_order_cannot_be_kept(name, caplog):
    deferral.report_obstacle.cache_clear()
    assert early_split.plan(NOT_EXACT[name](text.tokenizer([])).padded_batch(4), GROUP) is None
    assert "tfdist_ext.data.shard_examples(dataset)" in caplog.text


def test_shapes_are_exchanged_only_if_that_saves_time():
    tokens = text.lines().map(text.tokenizer())
    assert early_split.plan(tokens.padded_batch(32), GROUP) is None
    assert early_split.pads_to_longest(early_split.plan(tokens.padded_batch(64), GROUP))


SERIES = np.arange(40_000, dtype="float32").reshape(-1, 4)


def with_series(function, series=SERIES):
    return Dataset.zip(Dataset.from_tensors(series).repeat(), Dataset.range(12)).map(function)


LARGE_INPUTS = {
    "keras": lambda: keras.utils.timeseries_dataset_from_array(SERIES, SERIES[8:, 0], 8, batch_size=4).take(
        3
    ),
    "window_then_work": lambda: (
        with_series(lambda series, i: tf.sqrt(series[i : i + 8])).shuffle(4, 1).batch(4)
    ),
    "reduced": lambda: with_series(lambda series, i: tf.reduce_max(series, 0)).batch(4),
    "corpus": lambda: with_series(
        lambda corpus, i: tf.io.decode_raw(tf.strings.substr(corpus, i, tf.constant(8, tf.int64)), tf.uint8),
        "abc" * 50_000,
    ).batch(4),
}


@pytest.mark.parametrize("name", short(["keras", "window_then_work"], LARGE_INPUTS))
def test_a_large_input_of_a_map_is_not_copied_for_each_example(name):
    deferred = deferral.defer(LARGE_INPUTS[name]())
    assert deferred.has_work == (name in ("window_then_work", "corpus"))
    raw = tf.nest.flatten(next(iter(deferral.defer(LARGE_INPUTS[name]()).source)))
    assert sum(len(tf.io.serialize_tensor(leaf).numpy()) for leaf in raw) < 1000
    (expected,) = passes(LARGE_INPUTS[name](), 1)
    assert passes(deferred.finish(deferred.source), 1) == [expected]
    distributed = WorkerDataset.from_dataset(LARGE_INPUTS[name](), 2)
    assert examples(next(ShardReader("/CPU:0").at(iter(distributed), 1, 0))) == expected[1]


def test_variables_of_a_map_are_listed_in_the_order_of_use():
    variables = [tf.Variable(index) for index in np.random.default_rng(0).permutation(12)]
    dataset = Dataset.range(1).map(lambda _: [variable.read_value() for variable in variables])
    assert [id(one) for _, one in compat.dataset_variables(dataset)] == list(map(id, variables))


def record_files(directory, contents, compression=""):
    paths = [f"{directory}/{index}.tfrecord" for index in range(len(contents))]
    for path, records in zip(paths, contents, strict=True):
        with tf.io.TFRecordWriter(path, compression) as writer:
            for record in records:
                writer.write(record)
    return paths


@pytest.mark.parametrize("sizes", [(18, 2), (20,)], ids=str)
def test_parameter_server_workers_read_repeated_files_like_one_device(tmp_path, sizes):
    paths = record_files(tmp_path, [[b"%d %d" % (size, index) for index in range(size)] for size in sizes])
    dataset = tf.data.TFRecordDataset(paths).shuffle(20, seed=1).repeat().batch(4)
    data = iter(WorkerDataset.from_dataset(dataset, 2))
    reader = ShardReader("/CPU:0")
    found = [text.rows(next(reader.at(data, index % 2, index // 2))) for index in range(12)]
    assert found == list(map(text.rows, dataset.take(12)))


@pytest.mark.parametrize("name", short(["bucketed", "with_errors"], text.SHARDED))
def test_parameter_server_shards_hold_each_example_once(name):
    distributed = WorkerDataset.from_dataset(shard_examples(text.SHARDED[name](text.tokenizer())), 3)
    assert distributed.input_layout["example_shards"] == "3 workers of parameter servers"
    for _ in range(2):
        data = iter(distributed)
        shards = [shard_of(data, shard) for shard in range(3)]
        assert sorted(row[0] for shard in shards for batch in shard for row in batch) == text.kept_ids(name)
        assert shard_of(data, 1, 1) == shards[1][1:]  # Another worker takes over.


def test_a_damaged_file_does_not_misalign_the_shards(tmp_path):
    paths = record_files(
        tmp_path, [[b"%02d" % (10 * file + index) for index in range(7)] for file in range(3)]
    )
    damaged = tmp_path / "1.tfrecord"
    damaged.write_bytes(damaged.read_bytes().replace(b"13", b"99"))
    dataset = tf.data.TFRecordDataset(paths).map(tf.strings.to_number).ignore_errors().batch(2)
    data = iter(WorkerDataset.from_dataset(shard_examples(dataset), 3))
    found = [value for shard in range(3) for batch in shard_of(data, shard) for value in batch]
    assert sorted(found) == list(dataset.unbatch().as_numpy_iterator())


def test_shards_have_their_own_random_streams():
    dataset = Dataset.range(8).map(lambda i: tf.random.uniform([], seed=1)).batch(4)
    data = iter(WorkerDataset.from_dataset(shard_examples(dataset), 2))
    assert shard_of(data, 0) != shard_of(data, 1)


def tokens():
    return text.lines().map(text.tokenizer())


REFUSED = {
    "Remove `drop_remainder`": lambda: text.bucketed(tokens(), drop_remainder=True),
    "drop its own partial batch": lambda: tokens().padded_batch(4, drop_remainder=True),
    "`take()` needs every example": lambda: text.bucketed(tokens().take(9)),
    "Remove `repeat`": lambda: tokens().filter(lambda one: one[0] > 3).repeat().padded_batch(4),
    "reads a variable": lambda: Dataset.from_tensors(tf.zeros([1, 2, 2, 3])).map(keras.layers.RandomFlip()),
    "Cache in memory": lambda: tokens().cache("never-written").padded_batch(4),
    "Python code generates": lambda: Dataset.from_generator(list, tf.int32, []).batch(2),
}


@pytest.mark.parametrize("message", REFUSED)
def test_pipelines_whose_shards_could_be_wrong_are_not_sharded(message):
    with pytest.raises(example_shards.NotDivisibleError, match=re.escape(message)):
        example_shards.ExampleShards(REFUSED[message](), has_rounds=False)


def test_a_refused_pipeline_keeps_the_single_device_batches(caplog):
    example_shards.report_refusal.cache_clear()
    dataset = shard_examples(text.bucketed(tokens(), drop_remainder=True))
    assert shard_of(iter(WorkerDataset.from_dataset(dataset, 2)), 1) == list(map(text.rows, dataset))[1::2]
    assert "`shard_examples` has no effect" in caplog.text


def test_the_argument_must_be_a_dataset():
    with pytest.raises(TypeError, match=r"must be a tf\.data\.Dataset; received list"):
        shard_examples([1])
