"""Training reads a reproducible copy of a pipeline with unordered stages or unseeded shuffles."""

import contextlib
import functools

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist_ext
from tests.checkpoint import jobs
from tests.checkpoint.interrupted_jobs import X
from tests.checkpoint.state.test_input_pipelines import read_two_epochs
from tfdist_ext import errors
from tfdist_ext._src.base import compat
from tfdist_ext._src.checkpoint.state import training_state
from tfdist_ext._src.data import dataset_graphs, reproducible, seeding
from tfdist_ext.checkpoint import EverySteps, LatestN, TrainingCheckpointManager, TrainingState

pytestmark = [pytest.mark.quick, pytest.mark.processes]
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


def split(data, seed=1):
    shuffled = data.shuffle(20, seed)
    return shuffled.skip(8).batch(4), shuffled.take(8).batch(4)


# The training and validation data, where None stands for `state.dataset`, and the arguments of `fit`.
VALIDATED = {
    "split": (split, {}),
    "global seed": (functools.partial(split, seed=None), {}),
    "frequency": (split, {"validation_freq": 2}),
    "steps": (split, {"validation_steps": 1, "steps_per_epoch": 1, "epochs": 9}),
    "unknown length": (lambda data: split(data.filter(lambda x, y: True)), {}),
    "second shuffle": (lambda data: [one.shuffle(2, 2) for one in split(data)], {}),
    "repeated cache": (
        lambda data: ((both := split(data))[0].cache().repeat(), both[1]),
        {"steps_per_epoch": 3},
    ),
    "own shuffle": (lambda data: (split(data)[0].repeat(), split(data, 2)[1]), {"steps_per_epoch": 3}),
    "training data": (lambda data: (split(data)[0], None), {"steps_per_epoch": 1, "epochs": 9}),
}


def validated_run(
    directory, case, crash=None, *, strategy=None, calls=1, has_dataset=True, **state_arguments
):
    """Returns the weights and the losses of calls of nine steps, or None after a crash before the step `crash`."""
    keras.utils.set_random_seed(1)
    pipelines, arguments = VALIDATED[case] if isinstance(case, str) else case
    training, validation = pipelines(Data.from_tensor_slices((X, np.sin(X[:, :1]))))
    with (strategy or tf.distribute.get_strategy()).scope():
        model = keras.Sequential([keras.Input((3,), dtype="float64"), keras.layers.Dense(1, dtype="float64")])
        model.compile("sgd", keras.losses.MeanSquaredError(dtype="float64"))
    state = TrainingState(model, training if has_dataset else None, **state_arguments)
    manager = TrainingCheckpointManager(
        state, directory, save=EverySteps(1), keep=LatestN(1), asynchronous=False
    )
    training = state.dataset if has_dataset else training
    validation = training if validation is None else validation
    model.make_train_function()
    step, losses = model.train_function, []

    def step_or_crash(iterator):
        if int(model.optimizer.iterations) == crash:
            raise jobs.Abort
        return step(iterator)

    model.train_function = step_or_crash
    arguments = {"epochs": 3, "shuffle": False, "verbose": 0, "validation_data": validation, **arguments}
    with contextlib.suppress(jobs.Abort):
        for _ in range(calls):
            losses += model.fit(training, callbacks=[manager.keras_callback()], **arguments).history[
                "val_loss"
            ]
            last_batch = list(validation.take(2))[-1]
        return model.get_weights(), losses, last_batch[0].numpy()
    return None


def assert_validated_run_resumes(directory, case, crashes, **arguments):
    expected = validated_run(f"{directory}/whole", case, **arguments)
    for crash in crashes:
        assert validated_run(f"{directory}/cut", case, crash, **arguments) is None
    for _ in range(len(crashes)):  # A further run finds every call finished.
        np.testing.assert_equal(validated_run(f"{directory}/cut", case, **arguments), expected)


def test_validation_that_shares_a_shuffle_is_replayed(tmp_path):
    assert_validated_run_resumes(tmp_path, "split", [4])


@pytest.mark.full
@pytest.mark.parametrize("case", VALIDATED)
def test_reshuffled_validation_resumes_within_and_between_epochs(tmp_path, caplog, case):
    assert_validated_run_resumes(tmp_path, case, [4, 6])
    assert "reshuffle_each_iteration" not in caplog.text


@pytest.mark.full
@pytest.mark.parametrize("has_dataset", [True, False])
@pytest.mark.parametrize("allow_missing", ["earlier_fits", ()])
def test_the_validation_of_a_skipped_call_is_replayed(tmp_path, has_dataset, allow_missing):
    assert_validated_run_resumes(
        tmp_path, "split", [13], calls=2, has_dataset=has_dataset, allow_missing=allow_missing
    )


def validate_on_workers(directory):
    assert_validated_run_resumes(
        directory, "split", [4, 6], strategy=tfdist_ext.MultiWorkerMirroredStrategy()
    )


@pytest.mark.full
def test_workers_replay_validation(tmp_path, worker_pool):
    worker_pool.run(validate_on_workers, timeout_seconds=300, directory=str(tmp_path))


@pytest.mark.full
@pytest.mark.parametrize("steps", ["steps_per_epoch", "validation_steps"])
def test_a_shared_shuffle_that_is_repeated_warns(tmp_path, caplog, steps):
    def pipelines(data):
        training, validation = split(data)
        return (
            (training.repeat(), validation) if steps == "steps_per_epoch" else (training, validation.repeat())
        )

    validated_run(tmp_path, (pipelines, {steps: 2}))
    assert caplog.text.count("share a `shuffle` that is followed by `repeat`") == 1


@pytest.mark.full
@pytest.mark.parametrize(
    ("pipeline", "warns"),
    [
        (lambda data: data.shuffle(24, 1).batch(4).take(4), True),
        (
            lambda data: data.shuffle(24, 1, reshuffle_each_iteration=False).skip(8).shuffle(8, 2).batch(4),
            False,
        ),
        (lambda data: data.shuffle(24, 1).repeat().take(16).batch(4), False),
    ],
    ids=["split", "fixed split", "limit"],
)
def test_a_custom_loop_that_resumes_a_part_of_a_shuffle_warns(tmp_path, caplog, pipeline, warns):
    for stop_at in (6, None):
        assert "the other part" not in caplog.text
        read_two_epochs(tmp_path, pipeline(Data.range(24)), stop_at)
    assert caplog.text.count("the other part") == warns


@pytest.mark.full
def test_a_callback_that_may_read_the_other_part_of_a_shuffle_warns(tmp_path, caplog):
    for _ in range(2):
        assert "the other part" not in caplog.text
        manager = jobs.manager(tmp_path, jobs.linear(), jobs.data().skip(7))
        jobs.fit(manager, jobs.Interrupt(2), shuffle=False)
    assert caplog.text.count("the other part") == 1


@pytest.mark.full
def test_a_checkpoint_without_the_passes_of_validation_warns(tmp_path, monkeypatch, caplog):
    with monkeypatch.context() as earlier_release:
        earlier_release.setattr(training_state, "reshuffling_stages", lambda data: [])
        assert validated_run(tmp_path, "split", 4) is None
    validated_run(tmp_path, "split")
    assert caplog.text.count("does not record the passes of validation") == 1
