"""Transformed, distributed and sampled datasets resume like the uninterrupted run."""

import keras
import pytest
import tensorflow as tf

import tfdist_ext
from tests.checkpoint import jobs
from tfdist_ext.checkpoint import EverySteps, TrainingCheckpointManager, TrainingState

pytestmark = pytest.mark.ci


class Task(keras.Sequential):
    """Preprocesses raw records inside `fit`, like a KerasHub task."""

    def fit(self, records, **options):
        parsed = records.map(lambda record: (tf.strings.to_number(record["text"]), record["label"]))
        return super().fit(parsed.shuffle(2, seed=1).prefetch(1), **options)


def task_manager(folder, strategy):
    keras.utils.set_random_seed(1)
    with strategy.scope():
        model = Task([keras.Input((3,)), keras.layers.Dense(1)])
        model.compile("adam", "mse", metrics=["mae"])
    records = jobs.data(16).map(lambda x, y: {"text": tf.strings.as_string(x), "label": y})
    return jobs.manager(folder, model, records, save=EverySteps(3))


@pytest.mark.parametrize("restores_first", [True, pytest.param(False, marks=pytest.mark.full)])
@pytest.mark.parametrize("replicas", [1, pytest.param(2, marks=pytest.mark.full)])
def test_a_fit_that_transforms_its_dataset_resumes_exactly(tmp_path, restores_first, replicas):
    strategy = tfdist_ext.get_strategy() if replicas == 1 else tfdist_ext.MirroredStrategy(["CPU:0", "CPU:1"])
    whole = task_manager(tmp_path / "whole", strategy)
    history = jobs.fit(whole)
    assert jobs.fit(task_manager(tmp_path / "resumed", strategy), jobs.Interrupt(steps=7)) is None
    resumed, seen = task_manager(tmp_path / "resumed", strategy), jobs.Seen()
    if restores_first:
        resumed.restore_or_initialize()
    assert jobs.fit(resumed, seen) == history
    assert seen.batches == [2, 3, 0, 1, 2, 3]
    jobs.assert_equal(jobs.values(whole.state), jobs.values(resumed.state))


@pytest.mark.full
def test_two_fits_that_each_add_a_shuffle_are_rejected(tmp_path):
    checkpoints = task_manager(tmp_path, tfdist_ext.get_strategy())
    jobs.fit(checkpoints, epochs=1)
    with pytest.raises(tfdist_ext.CheckpointIncompleteError, match="several transformations"):
        jobs.fit(checkpoints, epochs=1)


def read_two_epochs(folder, dataset, stop_at=None, **options):
    state = TrainingState(dataset=dataset, counter=tf.Variable(0), **options)
    checkpoints = TrainingCheckpointManager(state, folder, stop_on_sigterm=False)
    checkpoints.restore_or_initialize()
    seen = []
    for state.epoch in range(state.epoch, 2):  # noqa: B020
        for batch in state.dataset:
            seen += tf.concat(state.strategy.experimental_local_results(batch), 0).numpy().tolist()
            state.step += 1
            if state.step == stop_at:
                checkpoints.save()
                checkpoints.wait()
                return seen
    return seen


@pytest.mark.full
@pytest.mark.parametrize("package", [tfdist_ext, tf.distribute], ids=["ours", "stock"])
@pytest.mark.parametrize("from_function", [False, True])
def test_a_distributed_dataset_resumes_with_the_same_examples(tmp_path, package, from_function):
    strategy = package.MirroredStrategy(["CPU:0", "CPU:1"])

    def read(folder, stop_at=None):
        numbers = tf.data.Dataset.range(22).shuffle(8, seed=3).repeat(2)
        if from_function:
            dataset = strategy.distribute_datasets_from_function(lambda _: numbers.batch(2))
        else:
            dataset = strategy.experimental_distribute_dataset(numbers.batch(4))
        return read_two_epochs(tmp_path / folder, dataset, stop_at, strategy=strategy)

    assert read("resumed", 4) + read("resumed", 13) + read("resumed") == read("whole")


@pytest.mark.full
def test_an_unseeded_shuffle_in_a_dataset_function_is_rejected():
    tf.random.set_seed(None)
    strategy = tfdist_ext.MirroredStrategy(["CPU:0", "CPU:1"])
    dataset = strategy.distribute_datasets_from_function(
        lambda _: tf.data.Dataset.range(8).shuffle(8).batch(4)
    )
    with pytest.raises(tfdist_ext.CheckpointIncompleteError, match="give it a seed"):
        TrainingState(dataset=dataset).require_complete()


@pytest.mark.full
def test_sampling_resumes_after_one_input_has_ended(tmp_path):
    def read(folder, stop_at=None):
        inputs = [tf.data.Dataset.range(2), tf.data.Dataset.range(2, 16)]
        dataset = tf.data.Dataset.sample_from_datasets(inputs, seed=2).batch(4)
        return read_two_epochs(tmp_path / folder, dataset, stop_at, input_position="iterator")

    assert read("resumed", 3) + read("resumed") == read("whole")
