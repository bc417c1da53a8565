"""What a script's user is told, and what the checkpoint directory holds."""

import json
import signal
import threading

import keras
import numpy as np
import pytest
import tensorflow as tf

from tests.tools.scripts import resumable_programs as programs
from tests.tools.scripts.resumable_programs import Interruption, X, Y, fitted, network, run
from tfdist_ext import errors
from tfdist_ext._src.checkpoint.stores.opening import open_directory
from tfdist_ext._src.tools.launch.commands import inspect
from tfdist_ext._src.tools.scripts import checkpoints, model_checkpoints
from tfdist_ext.checkpoint import TrainingCheckpointManager, TrainingState

pytestmark = pytest.mark.processes


@pytest.fixture
def warned(caplog):
    """Returns a function that lists the warnings with a phrase."""

    def find(phrase=""):
        found = [
            record.getMessage() for record in caplog.records if record.name == "absl" and record.levelno >= 30
        ]
        assert not [
            one for one in found if any(word in one for word in ("allow_missing", "TrainingState", "keras_c"))
        ]
        return [one for one in found if phrase in one and "Training is blocked" not in one]

    return find


def steps(directory):
    return [record.step for record in open_directory(directory).records()]


def short(callbacks, units=4, x=X, **options):
    return fitted(callbacks, x, Y, model=network(units), **{"epochs": 1, "batch_size": 16} | options)


@pytest.mark.full
def test_state_that_cannot_be_saved_is_named_once_and_training_resumes(tmp_path, warned):
    class Locking(keras.callbacks.Callback):
        def __init__(self):
            super().__init__()
            self.lock = threading.Lock()

    def program(callbacks):
        noise = keras.layers.Lambda(lambda x: x + tf.random.normal(tf.shape(x)), output_shape=(3,))
        model = keras.Sequential([keras.Input((3,)), noise, keras.layers.Dense(1)])
        model.compile("sgd", "mse")
        return fitted(callbacks, X, Y, model=model, batch_size=16, more=[Locking()])

    run(program, tmp_path, 5)
    assert len(warned("the random numbers of the training step")) == len(warned("callback `Locking`")) == 1
    assert len(warned()) == 2
    assert run(program, tmp_path)["result"][1] == [0, 1, 2]
    assert Interruption.num_steps == 9 - 4


def test_state_outside_a_callback_is_named(tmp_path, warned):
    losses, log, random, unchanged = [], [], np.random.default_rng(0), [1, 2]
    weight, shuffled = tf.Variable(0.0), programs.examples().shuffle(48)

    class Sharing(keras.callbacks.Callback):
        def __init__(self):
            super().__init__()
            self.log = log

        def on_train_batch_end(self, batch, logs):
            log.append(unchanged[0])
            self.model.stop_training = False

    class Outside(keras.callbacks.Callback):
        def on_train_batch_end(self, batch, logs):
            self.model.best = logs["loss"]
            weight.assign(random.random())
            next(iter(shuffled))

    def program(callbacks):
        collecting = keras.callbacks.LambdaCallback(on_train_batch_end=lambda _, logs: losses.append(logs))
        return short(callbacks, more=[collecting, Sharing(), Outside()])

    run(program, tmp_path)
    # The rest is saved. `model.best` did not exist when training began.
    assert len(warned("it uses `shuffled`, `model.best`, which")) == len(warned()) == 1


@pytest.mark.full
def test_a_changed_model_is_one_error_and_other_data_is_trained_on(tmp_path, warned):
    run(short, tmp_path)
    assert not warned()
    with pytest.raises(errors.CheckpointMismatchError, match="the script has changed") as raised:
        run(short, tmp_path, units=5)
    assert f"delete {tmp_path} on" in str(raised.value) and "allow_missing" not in str(raised.value)
    assert "dense.units (from 4 to 5)" in str(raised.value)
    run(short, tmp_path)
    assert len(warned("instead of trained")) == len(warned()) == 1
    np.testing.assert_equal(run(short, tmp_path, x=X + 1), run(short, x=X + 1))
    assert warned("model-1 in the data.")
    (tmp_path / "model-1/model.json").unlink()
    with pytest.raises(errors.CheckpointMismatchError, match=r"\[3, 4\] in the checkpoint"):
        run(short, tmp_path, units=5)


@pytest.mark.full
def test_more_epochs_continue_a_finished_script(tmp_path):
    def program(callbacks, epochs):
        return fitted(callbacks, programs.Shuffled(noise=0.1), epochs=epochs, shuffle=True)

    run(program, tmp_path, epochs=1)
    extended = run(program, tmp_path, epochs=2)
    assert Interruption.num_steps == 6
    np.testing.assert_equal(extended, run(program, epochs=2))


@pytest.mark.full
def test_input_that_is_not_reproducible_is_refused_at_the_restart(tmp_path, warned, monkeypatch):
    def program(callbacks, seed):
        return fitted(callbacks, programs.batches(np.random.default_rng(seed)), steps_per_epoch=3)

    run(program, tmp_path, 3, seed=1)
    run(program, tmp_path, 3, seed=1)
    assert not warned("other batches")
    with pytest.raises(errors.CheckpointError, match="would skip some examples"):
        run(program, tmp_path, seed=2)
    monkeypatch.setenv("TFDIST_EXT_MAY_DIFFER", "replay")
    assert run(program, tmp_path, seed=2)["result"][1] == [0, 1, 2]
    assert len(warned("The training data yields other batches")) == 2


@pytest.mark.full
def test_the_batches_of_earlier_epochs_are_not_loaded_again(tmp_path, monkeypatch):
    run(programs.py_dataset_with_own_generator, tmp_path, 15)
    loaded, load = [], programs.Shuffled.__getitem__
    monkeypatch.setattr(programs.Shuffled, "__getitem__", lambda *both: loaded.append(both[1]) or load(*both))
    run(programs.py_dataset_with_own_generator, tmp_path)
    # Keras loads two batches for their types, and the program loads one at its end.
    assert loaded == [0, 1, *range(6), 0]


@pytest.mark.full
def test_training_that_is_left_alone(tmp_path, warned):
    def program(callbacks):
        model, inner = network(), network()
        manager = TrainingCheckpointManager(TrainingState(model), tmp_path / "own")
        for callback in (manager.keras_callback(), keras.callbacks.BackupAndRestore(tmp_path / "backup")):
            model.fit(X, Y, verbose=0, callbacks=[callback])
        for _ in range(2):
            model.train_on_batch(X, Y)
        shuffled = programs.examples().shuffle(48).batch(48)

        def nested(epoch, logs):
            inner.fit(X, Y, verbose=0)
            model.evaluate(shuffled, verbose=0)

        model.fit(X, Y, epochs=2, verbose=0, callbacks=[keras.callbacks.LambdaCallback(on_epoch_end=nested)])

    run(program, tmp_path / "script")
    for phrase in (
        "its own checkpoint callback",
        "`train_on_batch` is not",
        "inside a callback",
        "calls `evaluate`",
    ):
        assert len(warned(phrase)) == 1
    assert [path.name for path in (tmp_path / "script").iterdir()] == ["model-1"]
    assert steps(tmp_path / "own") == [2]


@pytest.mark.full
@pytest.mark.parametrize(("folder", "epochs"), [("", [0, 1]), ("model-1", [1])])
def test_stock_checkpoints_are_restored_only_from_the_folder_of_a_model(tmp_path, warned, folder, epochs):
    (old := network()).fit(X, Y, verbose=0)
    tf.train.CheckpointManager(tf.train.Checkpoint(model=old), tmp_path / folder, 1).save()
    trained = []
    run(lambda *_: trained.extend(network().fit(X, Y, epochs=2, verbose=0).epoch), tmp_path)
    assert trained == epochs and len(warned("left to the script")) == (not folder)


@pytest.mark.full
def test_many_calls_keep_a_bounded_number_of_checkpoints(tmp_path, warned, monkeypatch):
    monkeypatch.setattr(model_checkpoints, "MIN_FINAL_STATES", 1)
    monkeypatch.setattr(model_checkpoints, "MAX_FINAL_STATES", 2)
    expected = run(programs.many_calls)
    assert run(programs.many_calls, tmp_path, 14, every_steps=3) is None
    assert steps(tmp_path / "model-1") == [2, 4, 9, 12]
    resumed = run(programs.many_calls, tmp_path, every_steps=3)
    assert Interruption.num_steps == 16 - 12
    assert len(warned("final weights are not in")) == 1
    # The weights between the third and the fifth call are older, and so is the random state from which their data came.
    assert [call[1:] for call in resumed["result"]] == [call[1:] for call in expected["result"]]
    np.testing.assert_equal(resumed["result"][5:], expected["result"][5:])
    assert resumed["random"] == expected["random"]


@pytest.mark.full
def test_sigterm_saves_without_an_interval(tmp_path):
    def stop(batch, logs):
        if batch == 1:
            signal.raise_signal(signal.SIGTERM)

    before = signal.getsignal(signal.SIGTERM)
    with pytest.raises(SystemExit, match="143"):
        run(short, tmp_path, every_steps=None, more=[keras.callbacks.LambdaCallback(on_train_batch_end=stop)])
    assert steps(tmp_path / "model-1") == [2] and signal.getsignal(signal.SIGTERM) == before
    np.testing.assert_equal(run(short, tmp_path, every_steps=None), run(short))


@pytest.mark.full
@pytest.mark.parametrize("is_url", [False, True])
def test_inspect_lists_every_model(is_url, tmp_path, capsys):
    directory = f"memory://{tmp_path.name}/run" if is_url else str(tmp_path)

    def program(callbacks):
        return [short(callbacks), short(callbacks, batch_size=24)]

    first = run(program, directory)
    assert inspect.main([directory]) == 0
    printed = capsys.readouterr().out
    assert printed.index(f"{directory}/model-1:") < printed.index(f"{directory}/model-2:")
    assert inspect.main([directory, "--json"]) == 0
    assert [one["step"] for one in json.loads(capsys.readouterr().out)["checkpoints"]] == [3, 2]
    assert inspect.main([directory, "--step", "7"]) == 2
    again = run(program, directory)
    np.testing.assert_equal(again, first)
    assert Interruption.num_steps == 0


def test_intervals_must_be_positive(tmp_path):
    for interval in ({"every_steps": 0}, {"every_seconds": -1.0}):
        with pytest.raises(ValueError, match="must be"):
            checkpoints.resume_every_fit(str(tmp_path), **interval)
