"""Synchronous workers divide text and dirty data, and keep the distribution and the order of files."""

import collections
import contextlib
import itertools
from unittest import mock

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist_ext
from tests.data import text_pipelines as text
from tests.support.tiers import short
from tests.synchronous.multi_worker.agreement import logged, make_strategy
from tests.synchronous.multi_worker.test_input import AUTO_SHARD, with_policy, write_files
from tfdist_ext._src.checkpoint.format.saved_position import SavedPosition
from tfdist_ext._src.checkpoint.state.input_position import InputPosition
from tfdist_ext._src.data.replicas.joint_padding import JointPadding
from tfdist_ext.checkpoint import EverySteps, TrainingCheckpointManager, TrainingState
from tfdist_ext.data import shard_examples

pytestmark = pytest.mark.processes
Dataset = tf.data.Dataset


def steps_of(batches, strategy):
    return [list(map(text.rows, strategy.experimental_local_results(batch))) for batch in batches]


def joined(workers):
    """Returns the global batches of one pass. Replicas are numbered by local device first."""
    steps = zip(*workers, strict=True)
    return [[row for parts in zip(*step, strict=True) for part in parts for row in part] for step in steps]


def read_text(name, is_sharded):
    strategy, calls = make_strategy(), []
    dataset = (text.SHARDED if is_sharded else text.EXACT)[name](text.tokenizer(calls))
    dataset = shard_examples(dataset) if is_sharded else dataset
    # Each call of `fit` distributes the dataset again.
    passes = [steps_of(strategy.experimental_distribute_dataset(dataset), strategy) for _ in range(2)]
    return passes, calls


@pytest.mark.parametrize("name", short(["padded"], text.EXACT))
@pytest.mark.parametrize("layout", short([(2, 1)], [(2, 1), (3, 2)]), ids=str)
def test_text_is_tokenized_once_in_the_single_device_order(worker_pool, name, layout):
    results = worker_pool.run(
        read_text, num_workers=layout[0], devices=layout[1], name=name, is_sharded=False
    )
    dataset = text.EXACT[name](text.tokenizer())
    expected = [list(map(text.rows, dataset)) for _ in range(2)]
    assert [joined([passes[index] for passes, _ in results]) for index in range(2)] == expected
    # A worker without examples in the last batch preprocesses one to learn the shapes.
    tokenized = expected[:1] if name.startswith("cached") else expected
    num_calls = sum(max(len(batch), layout[0]) for batches in tokenized for batch in batches)
    assert sum(len(calls) for _, calls in results) == num_calls


@pytest.mark.full
@pytest.mark.parametrize("name", text.SHARDED)
def test_sharded_examples_are_tokenized_and_read_once_per_epoch(worker_pool, name):
    results = worker_pool.run(read_text, name=name, is_sharded=True)
    found = [sum(joined([passes[index] for passes, _ in results]), []) for index in range(2)]
    assert [sorted(row[0] for row in one) for one in found] == [text.kept_ids(name)] * 2
    assert (found[0] != found[1]) == (name not in ("counted", "nested_filter"))
    (_, first), (_, second) = results
    assert sorted(first + second) == sorted(text.IDS * (1 if name.startswith("cached") else 2))
    assert min(len(first), len(second)) > 0.35 * len(first + second)


def read_endless():
    strategy = make_strategy()
    # The worker with the odd numbers keeps 2 examples, the other 20.
    kept = Dataset.range(40).repeat().filter(lambda i: (i % 2 == 0) | (i < 4))
    distributed = strategy.experimental_distribute_dataset(shard_examples(kept.batch(4)))
    return [steps_of(itertools.islice(distributed, 30), strategy) for _ in range(2)][1]


def test_a_worker_with_fewer_examples_does_not_repeat_them_more_often(worker_pool):
    counts = collections.Counter(sum(joined(worker_pool.run(read_endless)), []))
    assert counts == dict.fromkeys([1, 3, *range(0, 40, 2)], 3)


def shard_different_sources():
    strategy = make_strategy()
    order = np.random.default_rng(strategy.extended.worker_index).permutation(8)
    with pytest.raises(tfdist_ext.errors.ConfigurationMismatchError, match="fingerprint of the source"):
        strategy.experimental_distribute_dataset(shard_examples(Dataset.from_tensor_slices(order).batch(2)))


def test_workers_with_different_sources_cannot_shard_them(worker_pool):
    worker_pool.run(shard_different_sources)


def count_exchanges_after_reading_ahead():
    strategy = make_strategy()
    dataset = text.EXACT["padded_then_mapped"](text.tokenizer([]))
    exchange, counts = strategy.extended.exchange_input, collections.Counter()

    def counting(stream, record):
        counts[stream] += 1
        return exchange(stream, record)

    strategy.extended.exchange_input = counting
    # A shuffle reads all of its input before the first batch, which is the furthest that any stage can read ahead.
    finish = JointPadding.finish
    with mock.patch.object(
        JointPadding, "finish", lambda self, batches: finish(self, batches.shuffle(1000, seed=1))
    ):
        distributed, lengths, kept = strategy.experimental_distribute_dataset(dataset), [], []
        for number in (1, 2, 3):
            kept.append(iter(distributed))
            next(kept[-1])
            assert list(counts.values()) == [int(dataset.cardinality())] * number
            lengths.append(1 + len(list(kept[-1])))
    assert list(counts.values()) == lengths == [int(dataset.cardinality())] * 3


@pytest.mark.full
def test_reading_ahead_starts_no_exchange_after_a_known_end(worker_pool):
    worker_pool.run(count_exchanges_after_reading_ahead)


def resume(name):
    def position():
        if name == "sharded":
            dataset = shard_examples(text.bucketed(text.shuffled().map(text.tokenizer()).shuffle(5, seed=2)))
        else:
            dataset = text.EXACT[name](text.tokenizer([]))
        return InputPosition(strategy.experimental_distribute_dataset(dataset))

    strategy = make_strategy()
    first, second = position(), position()
    list(first.dataset)
    iterator = iter(first.dataset)
    list(itertools.islice(iterator, 3))
    second.load(first.state(), within=True)
    assert steps_of(second.dataset, strategy) == steps_of(iterator, strategy)
    assert steps_of(second.dataset, strategy) == steps_of(first.dataset, strategy)


@pytest.mark.full
@pytest.mark.parametrize("name", ["sharded", *text.EXACT])
def test_resume_continues_with_the_same_text(worker_pool, name):
    worker_pool.run(resume, name=name)


def sum_in_function():
    strategy = make_strategy()
    distributed = strategy.experimental_distribute_dataset(text.EXACT["padded"](text.tokenizer([])))

    @tf.function
    def total():
        result = tf.constant(0, tf.int64)
        for batch in distributed:
            result += tf.reduce_sum(strategy.experimental_local_results(batch)[0])
        return result

    return int(total())


@pytest.mark.full
def test_padded_batches_can_be_iterated_inside_a_function(worker_pool):
    expected = sum(int(tf.reduce_sum(batch)) for batch in text.EXACT["padded"](text.tokenizer()))
    assert sum(worker_pool.run(sum_in_function)) == expected


def read_files(paths, name, policy="AUTO", num_steps=None):
    strategy = make_strategy()
    with logged() as lines:
        dataset = with_policy(file_pipeline(paths, name), AUTO_SHARD[policy])
        distributed = strategy.experimental_distribute_dataset(dataset)
    passes = [steps_of(itertools.islice(distributed, num_steps), strategy) for _ in range(2)]
    return passes, distributed.sharding.policy, "".join(lines)


def file_pipeline(paths, name):
    names = Dataset.list_files(paths, seed=2) if name == "listed" else paths
    numbers = tf.data.TFRecordDataset(names).map(lambda record: tf.strings.to_number(record, tf.int64))
    return {
        "endless": numbers.repeat,
        "finite": lambda: numbers.repeat(100),
        "filtered": lambda: numbers.filter(lambda i: i < 125).repeat(),
        "shuffled": lambda: numbers.shuffle(20, seed=1),
        "listed": lambda: numbers.shuffle(20, seed=1),
    }[name]().batch(4)


@pytest.mark.full
@pytest.mark.parametrize("name", ["endless", "finite", "filtered"])
def test_repeated_files_keep_the_distribution_of_one_device(worker_pool, tmp_path, name):
    paths = write_files(tmp_path, [range(100, 120), range(120, 140 if name == "filtered" else 122)])
    results = worker_pool.run(read_files, paths=paths, name=name, num_steps=12)
    expected = list(map(text.rows, file_pipeline(paths, name).take(12)))
    assert joined([passes[0] for passes, *_ in results]) == expected


@pytest.mark.full
@pytest.mark.parametrize("name", ["listed", "shuffled"])
def test_one_shuffled_file_has_the_single_device_order_in_each_pass(worker_pool, tmp_path, name):
    paths = write_files(tmp_path, [range(20)])
    results, dataset = worker_pool.run(read_files, paths=paths, name=name), file_pipeline(paths, name)
    for index in range(2):
        assert joined([passes[index] for passes, *_ in results]) == list(map(text.rows, dataset))


def resume_earlier_release(paths):
    strategy = make_strategy()
    position = InputPosition(strategy.experimental_distribute_dataset(file_pipeline(paths, "shuffled")))
    state = {"how": "replay", "num_opened": 1, "num_batches": 2, "variables": {}, "variables_at_opening": {}}
    layout = {"file_shards": 0, "slices_file_list": False, "splits_early": True}
    position.load(SavedPosition.parse({**state, "leases": None, "layout": layout}), within=True)
    return steps_of(position.dataset, strategy)


@pytest.mark.full
def test_earlier_checkpoints_continue_the_order_that_they_began(worker_pool, tmp_path):
    paths = write_files(tmp_path, [range(20)])
    dataset = file_pipeline(paths, "shuffled")
    _, second = (list(map(text.rows, dataset)) for _ in range(2))
    assert joined(worker_pool.run(resume_earlier_release, paths=paths)) == second[2:]


def read_filled_cache(paths):
    strategy = make_strategy()
    dataset = with_policy(file_pipeline(paths, "shuffled").cache(), AUTO_SHARD.FILE)
    before = list(map(text.rows, dataset))
    own = steps_of(strategy.experimental_distribute_dataset(dataset), strategy)
    assert list(map(text.rows, dataset)) == before
    return own


@pytest.mark.full
def test_file_shards_do_not_share_the_cache_of_the_whole_dataset(worker_pool, tmp_path):
    paths = write_files(tmp_path, [range(9), range(9, 20)])
    assert sorted(sum(joined(worker_pool.run(read_filled_cache, paths=paths)), [])) == list(range(20))


def augment_with_layers():
    def create():
        layers = [keras.layers.GaussianNoise(1.0, seed=seed) for seed in range(8)]

        def augment(batch):
            for layer in layers:
                batch = layer(batch, training=True)
            return batch

        return Dataset.from_tensors(tf.zeros([4, 2])).map(augment)

    strategy = make_strategy()
    start = 2 * strategy.extended.worker_index
    ((own,),) = steps_of(strategy.experimental_distribute_dataset(create()), strategy)
    # The graph optimizer may add the eight float32 terms in another order.
    np.testing.assert_allclose(own, next(iter(create()))[start : start + 2], atol=1e-5)


@pytest.mark.full
def test_several_random_layers_in_one_map_equal_one_device(worker_pool):
    worker_pool.run(augment_with_layers)


def fit_text(name, is_distributed=True):
    """Trains, validates and predicts. The sum of the tokens makes padding with -1 part of the result."""
    strategy = make_strategy() if is_distributed else tf.distribute.get_strategy()
    seen = []

    def create(kind):
        if kind == "cached":  # Nothing but `prefetch` may follow.
            tokens = text.lines().map(text.tokenizer(seen)).map(lambda one: tf.cast(one, tf.float32))
            return tokens.map(lambda one: (one, one[:1])).cache().padded_batch(4)
        batches = {**text.EXACT, **text.SHARDED}[kind](text.tokenizer(seen))
        pairs = batches.map(lambda batch: (tf.cast(batch, tf.float32), tf.cast(batch[:, :1], tf.float32)))
        return shard_examples(pairs) if kind in text.SHARDED else pairs

    with strategy.scope():
        tokens = keras.Input((None,))
        total = (keras.ops.sum if name == "padded" else keras.ops.max)(tokens, axis=1, keepdims=True)
        model = keras.Model(tokens, keras.layers.Dense(1, kernel_initializer="ones")(total))
        model.compile(keras.optimizers.SGD(1e-6 if name == "padded" else 0.0), "mse", metrics=[Count()])
    history = model.fit(
        create(name), validation_data=create(name), epochs=3, shuffle=False, verbose=0
    ).history
    num_calls = len(seen)
    return history, model.predict(create("padded" if name == "padded" else "counted"), verbose=0), num_calls


class Count(keras.metrics.Sum):
    def update_state(self, y_true, y_pred, sample_weight=None):
        super().update_state(y_true)


@pytest.mark.full
@pytest.mark.parametrize("name", ["padded", "cached", "bucketed", "counted"])
def test_a_whole_job_on_text(worker_pool, name):
    ((expected, predictions, num_calls),) = worker_pool.run(
        fit_text, num_workers=1, name=name, is_distributed=False
    )
    for history, found, own_calls in worker_pool.run(fit_text, name=name):
        assert history["sum"] == history["val_sum"] == [sum(text.IDS)] * 3
        assert history["val_loss"] == pytest.approx(expected["val_loss"], rel=1e-5)  # Float32 sums.
        np.testing.assert_allclose(found, predictions, rtol=1e-5)
        assert own_calls < 0.75 * num_calls


def fit_with_checkpoints(name, how, directory, num_steps=None):
    """Returns the weight and the number of updates, after an interruption at `num_steps` or after three epochs."""
    strategy, tokenize = make_strategy(), text.tokenizer([])
    pairs = (text.lines() if name in ("padded", "cached", "unshuffled") else text.shuffled()).map(
        lambda line: (tf.cast(tokenize(line), tf.float32) / 40, 1.0)
    )
    if name == "endless":
        pairs = pairs.filter(lambda x, _: tf.size(x) > 1).cache().shuffle(9, seed=1).repeat()
    if name in ("padded", "cached"):
        dataset = (pairs.cache() if name == "cached" else pairs).padded_batch(4)
    else:
        dataset = shard_examples(pairs.bucket_by_sequence_length(lambda x, _: tf.size(x), [3], [4, 4]))
    with strategy.scope():
        tokens = keras.Input((None,))
        total = keras.ops.sum(tokens, axis=1, keepdims=True)
        model = keras.Model(tokens, keras.layers.Dense(1, kernel_initializer="ones")(total))
        model.compile(keras.optimizers.SGD(0.01), "mse")

    def interrupt(batch, logs):
        if int(model.optimizer.iterations) == num_steps:
            raise InterruptedError

    state = TrainingState(model, dataset, input_position=how)
    manager = TrainingCheckpointManager(state, directory, save=EverySteps(2), asynchronous=False)
    callbacks = [manager.keras_callback(), keras.callbacks.LambdaCallback(on_train_batch_begin=interrupt)]
    steps = 10 if name == "endless" else None
    with contextlib.suppress(InterruptedError):
        model.fit(
            state.dataset, epochs=3, steps_per_epoch=steps, callbacks=callbacks, shuffle=False, verbose=0
        )
    return model.get_weights()[0].item(), int(model.optimizer.iterations)


@pytest.mark.full
@pytest.mark.parametrize(
    ("name", "how"),
    [
        ("padded", "iterator"),
        ("cached", "replay"),
        ("cached", "iterator"),
        ("bucketed", "iterator"),
        ("endless", "replay"),
    ],
)
def test_an_interrupted_job_on_text_ends_like_a_whole_one(worker_pool, tmp_path, name, how):
    def run(directory, **arguments):
        return worker_pool.run(
            fit_with_checkpoints, name=name, how=how, directory=str(tmp_path / directory), **arguments
        )

    assert run("interrupted", num_steps=17)[0][1] == 17
    assert run("interrupted") == run("whole")


@pytest.mark.full
def test_shards_of_another_number_of_workers_restart_the_epoch(worker_pool, tmp_path):
    def run(directory, **arguments):
        path = str(tmp_path / directory)
        return worker_pool.run(
            fit_with_checkpoints, name="unshuffled", how="replay", directory=path, **arguments
        )

    run("resized", num_steps=5)
    # Four updates were saved, and three whole epochs follow.
    assert run("resized", num_workers=3)[0][1] == 4 + run("whole", num_workers=3)[0][1]
