"""A loop over days with a new state and manager on one directory. The right values are those of plain Keras."""

import contextlib
import functools
import gc
import pathlib

import keras
import numpy as np
import pytest
import tensorflow as tf

from tests.checkpoint.long_jobs.scripts import strategy_for
from tests.support.tiers import short
from tfdist_ext import errors
from tfdist_ext.checkpoint import EverySteps, TrainingCheckpointManager, TrainingState

pytestmark = pytest.mark.processes
Dataset = tf.data.Dataset
SPEC = tf.TensorSpec((), tf.float32)


def values(day):
    return np.random.default_rng(day).normal(size=6).astype("float32")


def from_file(path, day):
    """The files of all days have the same size, and differ only in the middle."""
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text("#" * 5000 + "\n" + "".join(f"{one:+.3f}\n" for one in values(day)) + "#" * 5000)
    return tf.data.TextLineDataset(str(path)).skip(1).take(6).map(tf.strings.to_number)


class Days:
    """Each method returns 6 numbers per day, in datasets that look alike."""

    def __init__(self, folder):
        self.folder, self.day = pathlib.Path(folder), 0
        self.shared = Dataset.from_generator(lambda: values(self.day), output_signature=SPEC)

    def arrays(self):
        return Dataset.from_tensor_slices(values(self.day)).shuffle(6, seed=1)

    def one_value(self):
        return Dataset.from_tensor_slices(np.append(values(0)[:5], np.float32(self.day)))

    def folders(self):
        return from_file(self.folder / str(self.day) / "part", self.day)

    def overwritten_file(self):
        return from_file(self.folder / "today", self.day)

    def generators(self):
        return Dataset.from_generator(functools.partial(values, self.day), output_signature=SPEC)

    def one_generator(self):
        return self.shared

    def preprocessing(self):
        return Dataset.from_tensor_slices(values(0)).map(lambda x: x + self.day)

    def seeds(self):
        return (
            Dataset.from_tensor_slices(np.arange(20, dtype="float32") / 20).shuffle(20, seed=self.day).take(6)
        )

    def ragged(self):
        rows = [[0.5]] * 64
        rows[1] = [float(self.day)]
        return Dataset.from_tensor_slices(tf.ragged.constant(rows)).take(6).map(tf.reduce_sum)


KINDS = [name for name in vars(Days) if not name.startswith("_")]


def new_model(where="one device"):
    keras.utils.set_random_seed(1)
    with strategy_for(where).scope():
        model = keras.Sequential([keras.Input((1,)), keras.layers.Dense(1)])
        model.compile(keras.optimizers.SGD(0.05, momentum=0.5), "mse", run_eagerly=where == "one device")
    return model


def fit(model, numbers, directory, *, crash_at=None, restores=False, **arguments):
    """Trains 3 steps per epoch, and returns the weights before and after."""
    dataset, callbacks = numbers.map(lambda x: ([x], [x * x])).batch(2), []
    if directory is not None:
        state = TrainingState(model, dataset)
        manager = TrainingCheckpointManager(state, directory, save=EverySteps(1), asynchronous=False)
        if restores:
            manager.restore_or_initialize()
        dataset, callbacks = state.dataset, [manager.keras_callback()]

    def crash(batch, logs):
        if batch == crash_at:
            raise InterruptedError

    callbacks.append(keras.callbacks.LambdaCallback(on_train_batch_begin=crash))
    try:
        model.fit(dataset, shuffle=False, verbose=0, callbacks=callbacks, **arguments)
    finally:
        if directory is not None:
            manager.wait()
    return np.concatenate([weight.ravel() for weight in model.get_weights()])


def script(kind, folder, directory=None, crash=None, numbered=False, where="one device", restores=False):
    model, days, results = new_model(where), Days(folder), []
    for days.day in range(3):
        epochs = {"initial_epoch": days.day, "epochs": days.day + 1} if numbered else {}
        crash_at = crash[1] if crash and crash[0] == days.day else None
        numbers = getattr(days, kind)()
        results.append(fit(model, numbers, directory, crash_at=crash_at, restores=restores, **epochs))
    return results


def check(kind, folder, **options):
    """Interrupts the script in each day, and once before the first checkpoint of a day."""
    expected, directory = script(kind, folder, **{**options, "where": "one device"}), f"{folder}/checkpoints"
    for crash in ((0, 2), (1, 0), (1, 1), (2, 2)):
        with pytest.raises(InterruptedError):
            script(kind, folder, directory, crash, **options)
    for _ in ("resumed", "finished"):
        # Strategies sum in another order: 9 float32 steps of about 1e-7 each.
        np.testing.assert_allclose(script(kind, folder, directory, **options), expected, rtol=0, atol=2e-6)


@pytest.mark.parametrize("kind", short(["generators"], KINDS))
def test_each_day_is_trained_and_resumed(kind, tmp_path):
    check(kind, tmp_path)


@pytest.mark.full
@pytest.mark.parametrize("kind", KINDS)
def test_numbered_epochs(kind, tmp_path):
    check(kind, tmp_path, numbered=True)


@pytest.mark.full
@pytest.mark.parametrize("numbered", [False, True])
def test_a_restore_before_each_day(numbered, tmp_path):
    check("arrays", tmp_path, restores=True, numbered=numbered)


@pytest.mark.full
@pytest.mark.parametrize(("where", "num_workers"), [("workers", 2), ("parameter servers", 1)])
def test_strategies(where, num_workers, chiefs, worker_pool, tmp_path):
    pool = worker_pool if where == "workers" else chiefs
    pool.run(
        check, num_workers=num_workers, timeout_seconds=600, kind="arrays", folder=str(tmp_path), where=where
    )


@pytest.mark.full
@pytest.mark.parametrize("kind", ["arrays", "one_generator", "folders"])
def test_the_same_data_continues_the_epochs(kind, tmp_path):
    model, days = new_model(), Days(tmp_path)
    for epochs in (1, 2, 3):
        fit(model, getattr(days, kind)(), tmp_path / "checkpoints", epochs=epochs)
    assert int(model.optimizer.iterations) == 9


@pytest.mark.full
def test_a_day_is_trained_if_its_data_cannot_be_inspected(tmp_path, monkeypatch):
    monkeypatch.setattr(
        "tfdist_ext._src.checkpoint.state.input_description._inspected", int
    )  # Raises TypeError.
    np.testing.assert_equal(script("arrays", tmp_path, tmp_path), script("arrays", tmp_path))


@pytest.mark.full
def test_other_data_with_one_more_epoch_trains_all_epochs_and_says_so(tmp_path, warnings):
    model = new_model()
    for day in (0, 1):
        fit(model, Dataset.from_tensor_slices(values(day)), tmp_path, epochs=day + 1)
    assert int(model.optimizer.iterations) == 9 and "pass initial_epoch=1" in warnings[-1]


@pytest.mark.full
def test_a_day_that_raised_is_resumed_by_a_new_state(tmp_path):
    model, days = new_model(), Days(tmp_path)
    for days.day, crash_at in ((0, None), (1, 2), (1, None), (2, None)):
        with contextlib.suppress(InterruptedError):
            found = fit(model, days.arrays(), tmp_path, crash_at=crash_at)
    np.testing.assert_array_equal(found, script("arrays", tmp_path)[-1])


@pytest.mark.full
def test_two_states_take_turns(tmp_path):
    def train(directory, crash_in=None):
        model = new_model()
        datasets = [Dataset.from_tensor_slices((values(day)[:, None],) * 2).batch(2) for day in (0, 1)]
        managers = [TrainingCheckpointManager(TrainingState(model, one), tmp_path) for one in datasets]
        for turn in range(4):
            if turn == crash_in:
                return None
            manager = managers[turn % 2]
            dataset = manager.state.dataset if directory else datasets[turn % 2]
            model.fit(
                dataset, shuffle=False, verbose=0, callbacks=[manager.keras_callback()] if directory else []
            )
        assert not directory or manager.steps() == [3, 6, 9, 12]
        return model.get_weights()

    train(tmp_path, crash_in=3)
    np.testing.assert_equal(train(tmp_path), train(None))


@pytest.mark.full
def test_a_new_process_with_other_data_and_no_epoch_left_says_so(tmp_path):
    fit(new_model(), Dataset.from_tensor_slices(values(0)), tmp_path)
    with pytest.raises(errors.CheckpointMismatchError, match=r"(?s)the data.*raise `epochs`"):
        fit(new_model(), Dataset.from_tensor_slices(values(1)), tmp_path)


@pytest.mark.parametrize("kind", ["generators", "unreadable file", "arrays"])
def test_a_resume_within_an_input_that_cannot_be_compared_warns(kind, tmp_path, warnings, monkeypatch):
    def refuse(*arguments):
        raise PermissionError

    if kind == "unreadable file":
        monkeypatch.setattr("tfdist_ext._src.checkpoint.state.input_description.open", refuse, raising=False)
    numbers = getattr(Days(tmp_path), kind, Days(tmp_path).folders)
    with pytest.raises(InterruptedError):
        fit(new_model(), numbers(), tmp_path / "checkpoints", crash_at=2)
    fit(new_model(), numbers(), tmp_path / "checkpoints")
    assert sum("batch 2 of an input that cannot be compared" in text for text in warnings) == (
        kind != "arrays"
    )


@pytest.mark.full
def test_other_variables_in_the_pipeline_warn(tmp_path, warnings):
    def numbers(size):
        shift = tf.Variable(tf.zeros(size))
        return Dataset.from_tensor_slices(values(0)).map(lambda x: x + tf.reduce_sum(shift))

    with pytest.raises(InterruptedError):
        fit(new_model(), numbers(1), tmp_path, crash_at=2)
    fit(new_model(), numbers(2), tmp_path)
    assert sum("uses other variables" in text for text in warnings) == 1


@pytest.mark.parametrize("collected", ["during", "after"])
def test_a_failed_fit_does_not_change_the_position_of_the_next_one(collected, tmp_path):
    model = new_model()
    state = TrainingState(model, Dataset.from_tensor_slices((values(0)[:, None],) * 2))
    manager, asked = TrainingCheckpointManager(state, tmp_path, asynchronous=False), []

    def train(on_batch):
        callback = keras.callbacks.LambdaCallback(on_train_batch_begin=lambda batch, logs: on_batch(batch))
        model.fit(state.dataset, shuffle=False, verbose=0, callbacks=[manager.keras_callback(), callback])

    def collect(batch):
        kept.clear()
        gc.collect()
        asked.append(state.position.state().asked[-1] - state.position.num_batches)

    with pytest.raises(ZeroDivisionError) as failure:
        train(lambda batch: 1 / (batch - 2))
    kept = [failure]
    del failure
    train(collect if collected == "during" else lambda batch: None)
    collect(None)
    assert set(asked) == {0}
