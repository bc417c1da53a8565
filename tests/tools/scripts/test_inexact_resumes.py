"""A resume gives the result of the uninterrupted run, or one error."""

import collections
import itertools
import types

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist_ext
from tests.tools.scripts.resumable_programs import Interruption, X, Y, check, fitted, network, run
from tfdist_ext import errors
from tfdist_ext._src.checkpoint.state import callback_code, written_files

pytestmark = pytest.mark.processes
FULL = pytest.mark.full
MAY_DIFFER = "TFDIST_EXT_MAY_DIFFER"


class Tally:
    def __init__(self):
        self.count, self.recent = 0, collections.deque(maxlen=2)

    def rate(self, epoch, rate):
        self.count += 1
        return rate / self.count


def outside(callbacks):
    """The learning rate depends on each kind of state that a callback can keep outside itself."""
    model, average, tally, rng = network(), network(), Tally(), np.random.default_rng(1)
    logged, weights, scale, is_first = collections.defaultdict(list), np.ones(100), 1.0, False
    config = types.ModuleType("config")
    config.steps, config.factor, model.boost = 0, tf.Variable(1.0, trainable=False), 0.0
    model.compile("sgd", lambda y, predicted: config.factor * keras.losses.mean_squared_error(y, predicted))

    def begin(epoch, logs):
        nonlocal is_first
        is_first = True

    def step(batch, logs):
        nonlocal scale, is_first
        logged["loss"].append(logs["loss"])
        tally.recent.append(rng.random())
        tally.count, config.steps, weights[1] = tally.count + 1, config.steps + 1, weights[1] * 0.9
        scale, model.boost, is_first = scale * (0.5 if is_first else 0.9), model.boost + 0.1, False
        config.factor.assign(0.9 * config.factor)
        average.set_weights([a + b for a, b in zip(average.get_weights(), model.get_weights(), strict=True)])
        total = len(logged["loss"]) + sum(tally.recent) + tally.count + config.steps + model.boost
        model.optimizer.learning_rate.assign(scale * weights[1] / total)

    more = [keras.callbacks.LambdaCallback(on_epoch_begin=begin, on_train_batch_end=step)]
    more.append(keras.callbacks.LearningRateScheduler(Tally().rate))
    result = fitted(callbacks, X, Y, model=model, epochs=2, batch_size=16, more=more)
    return [result, dict(logged), average.get_weights()]


@pytest.mark.parametrize("uses_manager", [False, pytest.param(True, marks=FULL)])
def test_state_outside_a_callback_is_resumed(tmp_path, caplog, uses_manager):
    check(outside, tmp_path, [2, 4], uses_manager=uses_manager)
    assert "cannot" not in caplog.text and "but:" not in caplog.text


@FULL
def test_a_value_that_the_program_has_changed_is_a_setting(tmp_path, caplog):
    def program(callbacks, rates):
        more = [keras.callbacks.LearningRateScheduler(lambda epoch: rates.pop())]
        fitted(callbacks, X, Y, batch_size=24, more=more)
        return rates

    run(program, tmp_path, 3, uses_manager=True, rates=[0.1, 0.2, 0.3])
    assert run(program, tmp_path, uses_manager=True, rates=[0.4, 0.5, 0.6])["result"] == [0.4]
    assert "`rates` starts with another value" in caplog.text


@FULL
def test_a_list_that_the_input_changes_is_left_to_its_replay(tmp_path):
    def program(callbacks):
        pending = list(range(6))

        def batches():
            while pending:
                start = 8 * pending.pop()
                yield X[start : start + 8], Y[start : start + 8]

        showing = keras.callbacks.LambdaCallback(on_epoch_end=lambda epoch, logs: print(len(pending)))
        return fitted(callbacks, batches(), epochs=2, steps_per_epoch=3, more=[showing])

    check(program, tmp_path, [5])


@FULL
@pytest.mark.parametrize("uses_manager", [False, True])
def test_state_that_cannot_be_saved_stops_a_resume_only_if_it_steers_training(
    tmp_path, monkeypatch, uses_manager
):
    def program(callbacks, steers):
        numbers = itertools.count(10)
        one = (
            keras.callbacks.LearningRateScheduler(lambda epoch: 1 / next(numbers))
            if steers
            else keras.callbacks.LambdaCallback(on_epoch_end=lambda epoch, logs: print(next(numbers)))
        )
        return fitted(callbacks, X, Y, batch_size=24, more=[one])

    check(program, tmp_path / "shows", [4], uses_manager=uses_manager, steers=False)
    run(program, tmp_path / "steers", 4, uses_manager=uses_manager, steers=True)
    with pytest.raises(errors.CheckpointError, match="(?s)LearningRateScheduler.*`numbers`.*=callbacks"):
        run(program, tmp_path / "steers", uses_manager=uses_manager, steers=True)
    monkeypatch.setenv(MAY_DIFFER, "callbacks")
    run(program, tmp_path / "steers", uses_manager=uses_manager, steers=True)
    assert Interruption.num_steps == 3


@FULL
def test_ordinary_objects_of_a_callback_that_steers_training_do_not_stop_a_resume(tmp_path):
    def program(callbacks):
        held_out = tf.data.Dataset.from_tensor_slices((X, Y)).shuffle(48).batch(48)

        class Steering(keras.callbacks.Callback):
            def __init__(self):
                super().__init__()
                self.schedule, self.options = keras.optimizers.schedules.CosineDecay(0.1, 5), Tally()
                self.writer = tf.summary.create_file_writer(str(tmp_path / "board"))

            def on_epoch_end(self, epoch, logs=None):
                self.model.optimizer.learning_rate = self.schedule(epoch)
                self.model.stop_training = self.model.evaluate(held_out, verbose=0)[0] < 0

        return fitted(callbacks, X, Y, batch_size=24, more=[Steering()])[0]

    check(program, tmp_path / "run", [4])


@FULL
def test_a_daily_job_may_adapt_a_normalization_to_new_data(tmp_path):
    def program(callbacks, day):
        (layer := keras.layers.Normalization()).adapt(X[day::2])
        model = keras.Sequential([keras.Input((3,)), layer, keras.layers.Dense(1)])
        model.compile("sgd", "mse")
        fitted(callbacks, X[day::2], Y[day::2], model=model, epochs=day + 1)
        return layer.get_weights()

    np.testing.assert_equal(*(run(program, tmp_path, uses_manager=True, day=day)["result"] for day in (0, 1)))


def test_only_a_store_that_follows_a_question_for_the_rank_parts_the_workers():
    class Prints(keras.callbacks.Callback):
        def on_train_batch_end(self, batch, logs=None):
            self.last = batch
            if self.model.distribute_strategy.is_leader:
                print(self.last)

    class Keeps(keras.callbacks.Callback):
        def on_batch_end(self, batch, logs=None):
            if self.is_chief:
                self.note(logs)

        def note(self, logs):
            self.losses.append(logs["loss"])

    assert [callback_code.parts_workers(one()) for one in (Prints, Keeps)] == [False, True]


def day_job(callbacks, day, names_epoch=False):
    data = tf.data.Dataset.from_tensor_slices((X[day::3], Y[day::3])).batch(8)
    return fitted(callbacks, data, epochs=day + 1, initial_epoch=day * names_epoch)[0]


@FULL
@pytest.mark.parametrize(("uses_manager", "last_step"), [(False, 2), (True, 2), (True, 1)])
def test_the_job_after_a_failed_day_does_not_train_its_data_twice(tmp_path, uses_manager, last_step):
    # A day that fails before its first save leaves no trace, so only `initial_epoch` can show it.
    options = {"uses_manager": uses_manager, "names_epoch": last_step == 1}
    expected = [run(day_job, tmp_path / "whole", day=day, **options) for day in range(3)][-1]
    run(day_job, tmp_path / "run", day=0, **options)
    assert run(day_job, tmp_path / "run", last_step, day=1, **options) is None
    with pytest.raises(errors.CheckpointError, match="Epoch 2 had not finished.*epochs=2"):
        run(day_job, tmp_path / "run", day=2, **options)
    run(day_job, tmp_path / "run", day=1, **options)
    np.testing.assert_equal(run(day_job, tmp_path / "run", day=2, **options), expected)


@FULL
def test_another_seed_does_not_continue_an_unfinished_run(tmp_path):
    def program(callbacks, seed):
        keras.utils.set_random_seed(seed)
        return fitted(callbacks, X, Y, batch_size=24)

    run(program, tmp_path, 4, uses_manager=True, seed=1)
    with pytest.raises(errors.CheckpointError, match="had another random seed"):
        run(program, tmp_path, uses_manager=True, seed=2)
    np.testing.assert_equal(run(program, tmp_path, uses_manager=True, seed=1), run(program, seed=1))


@FULL
def test_another_strategy_does_not_get_the_finished_result_of_other_data(tmp_path):
    def program(callbacks, rows):
        return fitted(callbacks, X[rows], Y[rows], epochs=1)[0]

    first, other = run(program, tmp_path, uses_manager=True, rows=slice(16)), tfdist_ext.MirroredStrategy()
    with pytest.raises(errors.CheckpointMismatchError, match="the data"):
        run(program, tmp_path, uses_manager=True, strategy=other, rows=slice(16, 32))
    again = run(program, tmp_path, uses_manager=True, strategy=other, rows=slice(16))
    np.testing.assert_equal(again["result"], first["result"])


@FULL
@pytest.mark.parametrize("uses_manager", [False, True])
def test_a_new_edit_between_two_calls_is_not_discarded(tmp_path, uses_manager):
    def program(callbacks, factor):
        model = network()
        fitted(callbacks, X, Y, model=model, epochs=1)
        model.set_weights([factor * one for one in model.get_weights()])
        return fitted(callbacks, X, Y, model=model)

    check(program, tmp_path, [5], uses_manager=uses_manager, factor=0.5)
    with pytest.raises(errors.CheckpointError, match=r"(?s)dense/kernel.*=weights"):
        run(program, tmp_path, uses_manager=uses_manager, factor=0.25)


@FULL
@pytest.mark.parametrize("name", ["best.npy", "best.weights.h5", "best.keras", "best.h5"])
def test_a_file_that_a_later_call_overwrote_cannot_be_read(tmp_path, monkeypatch, name):
    monkeypatch.setattr(written_files, "NEWEST_FILE_BYTES", 0)
    path, is_array = str(tmp_path / name), name.endswith("npy")

    def program(callbacks, reading):
        for fold in range(2):
            model = network()
            keeper = keras.callbacks.LambdaCallback(
                on_epoch_end=lambda epoch, logs: np.save(path, logs["loss"])
            )
            if not is_array:
                keeper = keras.callbacks.ModelCheckpoint(path, save_weights_only="weights" in name)
            fitted(callbacks, X, Y, model=model, epochs=1, more=[keeper])
            if fold in reading:
                np.load(path) if is_array else model.load_weights(path)

    run(program, tmp_path / "run", reading=[0, 1])
    with pytest.raises(errors.CheckpointError, match=f"{name} has changed since"):
        run(program, tmp_path / "run", reading=[0])
    if name != "best.h5":  # Reading this format cannot be noticed.
        run(program, tmp_path / "run", reading=[1])
        assert Interruption.num_steps == 0
