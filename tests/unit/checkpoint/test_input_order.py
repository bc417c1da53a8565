"""Training reads a reproducible copy of a pipeline with unordered stages or unseeded shuffles."""

import functools

import keras
import numpy as np
import pytest
import tensorflow as tf

from tests.unit.checkpoint import jobs
from tests.unit.checkpoint.test_input_pipelines import read_two_epochs
from tfdist_ext import compat, errors
from tfdist_ext.checkpoint import TrainingState
from tfdist_ext.data import dataset_graphs, reproducible, seeding

Data = tf.data.Dataset


def files(deterministic=False, seed=None):
    """Returns the numbers below 24 as TensorFlow Datasets reads shuffled files."""
    names = Data.range(8).shuffle(8, seed, reshuffle_each_iteration=None)
    return names.interleave(lambda n: Data.range(3 * n, 3 * n + 3), 4, 1, 4, deterministic)


@pytest.fixture(autouse=True)
def no_seed():
    tf.random.set_seed(None)


def test_a_copy_equals_the_ordered_pipeline_and_shares_its_variables():
    offset = tf.Variable(0, dtype=tf.int64)

    def pipeline(deterministic):
        data = files(deterministic, 3).map(lambda x: x + offset, 2, deterministic).filter(lambda n: n % 7 > 0)
        data = data.flat_map(Data.from_tensors).interleave(Data.from_tensors, 2).skip(1).take(18).shard(2, 1)
        data = Data.zip({"a": data.concatenate(Data.range(2)), "b": Data.range(99)}).map(
            lambda x: x["a"] - x["b"]
        )
        data = data.batch(2, num_parallel_calls=2, deterministic=deterministic).padded_batch(2, [3]).unbatch()
        data = (
            data.bucket_by_sequence_length(tf.size, [2], [2, 2]).unbatch().map(lambda row: tf.unique(row).y)
        )
        data = data.ragged_batch(2).map(lambda rows: rows.to_tensor(shape=[None, 3])).unbatch()
        return data.cache().shuffle(4, 5).repeat(2).batch(3).prefetch(1)

    expected, given = pipeline(True), pipeline(False)
    copied = reproducible.copy_of(given, None)
    assert reproducible.copy_of(given, None) is copied and reproducible.copy_of(expected, None) is expected
    assert not compat.unordered_steps(copied)
    assert all(node.attr["deterministic"].s != b"false" for node in dataset_graphs.graph_of(copied).node)
    offset.assign(100)
    for _ in range(2):
        np.testing.assert_equal(list(copied.as_numpy_iterator()), list(expected.as_numpy_iterator()))


def test_a_split_of_a_cache_is_not_reordered():
    with pytest.raises(errors.CheckpointIncompleteError, match=r"ReadConfig\(shuffle_seed"):
        TrainingState(dataset=files().cache().take(20)).require_complete()


def test_randomness_that_a_copy_cannot_seed_is_rejected():
    lines = tf.data.TextLineDataset(Data.list_files(__file__))
    noisy = files().map(
        lambda x: tf.cond(x > 2, lambda: tf.random.uniform([]), functools.partial(tf.zeros, []))
    )
    for dataset in lines, lines.shuffle(4), noisy:
        with pytest.raises(errors.CheckpointIncompleteError, match="set_random_seed"):
            TrainingState(dataset=dataset).require_complete()


def test_none_reshuffles(tmp_path):
    def read(folder, stop_at=None):
        return read_two_epochs(tmp_path / folder, files(True, 3).shuffle(4, 1).batch(4), stop_at)

    assert read("cut", 8) + read("cut") == read("whole")


def test_an_unseeded_custom_loop_resumes_and_differs_from_other_runs(tmp_path):
    def read(folder, stop_at=None):
        return read_two_epochs(tmp_path / folder, files().shuffle(24).batch(4), stop_at)

    start = read("cut", 2) + read("cut", 8)
    rest = read("cut")
    assert read("cut") == rest
    first, second = np.reshape(start + rest, (2, 24)).tolist()
    assert sorted(first) == sorted(second) == list(range(24))
    assert second != first != read("other")[:24]


@pytest.mark.full
@pytest.mark.parametrize("seed", [None, 3])
@pytest.mark.parametrize("restarts", [True, False])
def test_a_second_fit_that_validates_on_its_input_resumes(tmp_path, monkeypatch, seed, restarts):
    monkeypatch.setattr(seeding, "fresh_seed", lambda: np.array([5]))

    def first_fit(folder):
        model = keras.Sequential([keras.Input((1,)), keras.layers.Dense(1, kernel_initializer="zeros")])
        model.compile("sgd", "mse")
        data = files(seed=seed).map(lambda x: ([x / 24], x % 5)).batch(4)
        manager = jobs.manager(tmp_path / folder, model, data)
        jobs.fit(manager, epochs=2)
        return manager

    def second_fit(manager, steps=None):
        jobs.fit(manager, jobs.Interrupt(steps), validation_data=manager.state.dataset)
        return manager.state.model.get_weights()

    expected = second_fit(first_fit("whole"))
    second_fit(interrupted := first_fit("cut"), 9)
    monkeypatch.setattr(seeding, "fresh_seed", lambda: np.array([99]))
    np.testing.assert_equal(second_fit(first_fit("cut") if restarts else interrupted), expected)
