"""A checkpoint is restored in the call that saved it. The right values are those of uninterrupted plain Keras."""

import contextlib
import pathlib
import shutil

import keras
import numpy as np
import pytest
import tensorflow as tf

from tests.checkpoint.jobs import Interrupt, Seen
from tfdist_ext import errors
from tfdist_ext.checkpoint import EverySteps, LatestN, TrainingCheckpointManager, TrainingState

pytestmark = pytest.mark.processes
X = np.random.default_rng(0).normal(size=(16, 2)).astype("float32")


def examples():
    return tf.data.Dataset.from_tensor_slices((X, X.sum(1, keepdims=True)))


class Job:
    """A script with 4 steps per epoch; without a directory it is plain Keras."""

    def __init__(self, directory=None, dataset=None, optimizer=None, **state_arguments):
        keras.utils.set_random_seed(1)
        self.base = keras.layers.Dense(2, "tanh", trainable=False)
        self.model = keras.Sequential([keras.Input((2,)), self.base, keras.layers.Dense(1)])
        self.compile(optimizer)
        self.state_arguments = state_arguments
        self.read(examples().shuffle(16, seed=2).batch(4) if dataset is None else dataset, directory)

    def read(self, dataset, directory):
        self.source = self.dataset = dataset
        self.manager = None
        if directory is not None:
            state = TrainingState(self.model, dataset, **self.state_arguments)
            self.manager = TrainingCheckpointManager(state, directory, save=EverySteps(2), keep=LatestN(1))
            self.dataset = state.dataset

    def compile(self, optimizer=None):
        self.model.compile(optimizer or keras.optimizers.SGD(0.05, momentum=0.5), "mse", run_eagerly=True)

    def unfreeze(self):
        self.base.trainable = True
        self.compile()

    def fit(self, *callbacks, epochs=2, continue_stopped=False, **arguments):
        own = [self.manager.keras_callback(continue_stopped=continue_stopped)] if self.manager else []
        try:
            return self.model.fit(
                self.dataset,
                epochs=epochs,
                callbacks=[*callbacks, *own],
                shuffle=False,
                verbose=0,
                **arguments,
            )
        finally:
            if self.manager:
                self.manager.wait()

    @property
    def weights(self):
        return np.concatenate([weight.ravel() for weight in self.model.get_weights()])


def two_phases(job, *interrupts):
    first = job.fit()
    between = job.weights
    job.unfreeze()
    second = job.fit(*interrupts, initial_epoch=first.epoch[-1] + 1, epochs=4)
    return first.history, between, second.history, job.weights


def test_a_resume_logs_its_plan_in_one_line(tmp_path, caplog):
    def lines():
        found = [one.getMessage() for one in caplog.records if one.levelname == "WARNING"]
        caplog.clear()
        return [line for line in found if not line.startswith("Training is blocked")]

    Job(tmp_path).fit(epochs=1)
    assert lines() == []
    Job(tmp_path).fit(epochs=2)
    assert lines() == ["Resuming call 1 of `fit` at step 4, in epoch 2 of 2."]
    job = Job(tmp_path)
    job.manager.restore_or_initialize()
    job.fit(epochs=3)
    assert lines() == [f"Resuming from step 8 in {tmp_path}."]


def interrupted(script, job, steps=5):
    with pytest.raises(KeyboardInterrupt):
        script(job, Interrupt(steps=steps))


@pytest.fixture(scope="module")
def expected():
    return two_phases(Job())


@pytest.fixture(scope="module")
def saved(tmp_path_factory):
    directory = tmp_path_factory.mktemp("two_phases")
    interrupted(two_phases, Job(directory))
    return directory


@pytest.fixture
def directory(saved, tmp_path):
    """Holds step 8, the end of the first call, and step 12 of the second."""
    return shutil.copytree(saved, tmp_path / "checkpoints")


def checkpoint_of(directory, step):
    (path,) = pathlib.Path(directory).glob(f"checkpoint-{step:010}-*")
    return path


def test_freeze_fit_unfreeze_fit(directory, expected):
    job, seen = Job(directory), Seen()
    assert job.manager.steps() == [8, 12]
    np.testing.assert_equal(two_phases(job, seen), expected)
    assert seen.epochs == [3] and job.manager.steps() == [8, 16]


def test_a_restore_before_the_first_fit_does_not_fail_on_the_model_of_the_second(directory, expected):
    job = Job(directory)
    assert job.manager.restore_or_initialize().step == 8
    np.testing.assert_equal(two_phases(job), expected)


@pytest.mark.full
def test_a_state_without_a_dataset_never_gets_the_weights_of_an_earlier_call(directory):
    before = (job := Job()).weights
    with pytest.raises(errors.CheckpointMismatchError, match=r"remove `restore_or_initialize\(\)`"):
        TrainingCheckpointManager(TrainingState(job.model), directory).restore_or_initialize()
    np.testing.assert_array_equal(job.weights, before)


@pytest.mark.full
def test_rolling_back_into_the_first_call(directory):
    job = Job(directory)
    job.manager.restore_or_initialize(8)
    job.fit(epochs=3)
    plain = Job()
    plain.fit(epochs=3)
    np.testing.assert_array_equal(job.weights, plain.weights)


def test_more_epochs_for_a_finished_call_are_reported(directory, warnings):
    assert Job(directory).fit(epochs=3).epoch == [0, 1]
    assert "finished with epochs=2" in warnings[-1] and "restore_or_initialize(8)" in warnings[-1]


def test_a_missing_final_state_raises_unless_it_is_allowed(directory, expected):
    shutil.rmtree(checkpoint_of(directory, 8))
    with pytest.raises(errors.CheckpointCorruptError, match=r"step 8 .* call 1 of `fit` .*earlier_fits"):
        two_phases(Job(directory))
    job = Job(directory, allow_missing=["earlier_fits"])
    first, _, second, weights = two_phases(job)
    np.testing.assert_equal([first, second, weights], [expected[0], *expected[2:]])
    assert job.manager.steps() == [16]


def test_a_call_whose_checkpoints_are_damaged_starts_over(directory, expected, warnings):
    for data in checkpoint_of(directory, 12).glob("state.data-*"):
        content = data.read_bytes()
        data.write_bytes(bytes([content[0] ^ 1]) + content[1:])
    np.testing.assert_equal(two_phases(Job(directory)), expected)
    assert sum("Skipping unusable checkpoint" in text for text in warnings) == 1


@pytest.mark.full
def test_a_save_between_calls_replaces_neither_a_final_state_nor_later_progress(tmp_path):
    def script(job, *interrupts):
        job.fit()
        job.model.optimizer.learning_rate.assign(job.model.optimizer.learning_rate / 10)
        if job.manager:
            job.manager.save()
        job.fit(*interrupts)
        return job.weights

    for steps in (1, 5, 1):
        interrupted(script, Job(tmp_path), steps)
    seen = Seen()
    np.testing.assert_array_equal(script(Job(tmp_path), seen), script(Job()))
    assert seen.epochs == [1]


@pytest.mark.full
@pytest.mark.parametrize("second", ["checkpoints", "other"])
def test_phases_with_their_own_states(second, tmp_path):
    def script(job, *interrupts):
        job.fit(steps_per_epoch=3)
        job.unfreeze()
        job.read(repeated.batch(2).with_options(options), job.manager and tmp_path / second)
        return job.fit(*interrupts, steps_per_epoch=3).history, job.weights

    def start(directory=None):
        nonlocal repeated
        repeated = examples().shuffle(16, seed=2).repeat()
        return Job(directory, repeated.batch(4).with_options(options))

    # Reading ahead would make the order of the second pass depend on timing, in plain Keras too.
    repeated, options = None, tf.data.Options()
    options.experimental_optimization.inject_prefetch = False
    interrupted(script, start(tmp_path / "checkpoints"))
    np.testing.assert_equal(script(start(tmp_path / "checkpoints")), script(start()))


@pytest.mark.full
def test_a_new_state_does_not_restore_over_a_new_learning_rate(tmp_path):
    def script(job, *interrupts):
        job.fit()
        job.model.optimizer.learning_rate.assign(job.model.optimizer.learning_rate / 10)
        job.read(examples().batch(2), job.manager and tmp_path)
        return job.fit(*interrupts).history, job.weights

    interrupted(script, Job(tmp_path))
    np.testing.assert_equal(script(Job(tmp_path)), script(Job()))


@pytest.mark.full
def test_a_new_state_for_an_unchanged_model_continues_the_epochs(tmp_path):
    job = Job(tmp_path)
    for day in (1, 2, 3):
        job.read(examples().batch(4), tmp_path)
        assert job.fit(epochs=day).epoch == list(range(day))
    assert job.manager.steps() == [12]


@pytest.mark.full
@pytest.mark.parametrize("is_killed", [False, True])
def test_a_new_state_on_the_same_dataset_continues_its_order(is_killed, tmp_path, warnings):
    def script(job, *interrupts):
        job.fit(epochs=1)
        job.read(job.source, tmp_path)
        return job.fit(*interrupts, epochs=3).history, job.weights

    if is_killed:
        interrupted(script, Job(tmp_path), steps=3)
    plain = Job()
    np.testing.assert_equal(script(Job(tmp_path)), (plain.fit(epochs=3).history, plain.weights))
    assert ["step 6 is beyond epochs=1" in one for one in warnings] == [True] * is_killed


@pytest.mark.full
def test_a_phase_that_starts_from_the_best_checkpoint_resumes(tmp_path):
    def script(job, *interrupts):
        job.manager.keep_policy = LatestN(4)
        job.fit()
        job.manager.restore_or_initialize(6)
        job.manager.keep_policy = LatestN(1)
        job.unfreeze()
        return job.fit(*interrupts).history, job.weights

    interrupted(script, Job(tmp_path / "cut"), steps=7)
    seen = Seen()
    np.testing.assert_equal(script(Job(tmp_path / "cut"), seen), script(Job(tmp_path / "whole")))
    assert seen.batches == [2, 3]


@pytest.mark.full
def test_a_call_that_is_repeated_after_an_error_keeps_its_number(tmp_path):
    job = Job(tmp_path)
    for steps in (3, 6):
        with contextlib.suppress(KeyboardInterrupt):
            job.fit(Interrupt(steps=steps))
    seen = Seen()
    Job(tmp_path).fit(seen)
    assert job.manager.state.fit == 1 and seen.epochs == [1]


@pytest.mark.full
def test_a_custom_loop_after_fit_resumes(tmp_path):
    def script(job, last_step=None):
        job.fit()
        job.manager.restore_or_initialize()
        state = job.manager.state
        for epoch in range(state.epoch, 4):
            state.epoch = epoch
            for x, y in state.dataset:
                job.model.train_on_batch(x, y)
                job.manager.save_if_due(state.step + 1)
                if state.step == last_step:
                    return job.manager.wait()
        job.manager.wait()
        return state.step, job.weights

    script(Job(tmp_path / "cut"), last_step=11)
    found = script(Job(tmp_path / "cut"))
    np.testing.assert_equal(found, script(Job(tmp_path / "whole")))
    assert found[0] == 16


class CustomLogger(keras.callbacks.CSVLogger):
    pass


@pytest.mark.full
@pytest.mark.parametrize("logger", [keras.callbacks.CSVLogger, CustomLogger])
def test_a_csv_log_ends_as_in_the_uninterrupted_run(logger, tmp_path):
    def script(job, *interrupts, name="cut.csv"):
        job.fit(logger(tmp_path / name))
        job.fit(logger(tmp_path / name, append=True), *interrupts)
        return (tmp_path / name).read_text()

    interrupted(script, Job(tmp_path / "checkpoints"), steps=7)
    assert script(Job(tmp_path / "checkpoints")) == script(Job(), name="whole.csv")


ENDINGS = {
    "ema": lambda: (keras.optimizers.SGD(0.05, use_ema=True, ema_momentum=0.8), []),
    # No later epoch counts as better, so the best weights are those of the first.
    "best": lambda: (
        None,
        [keras.callbacks.EarlyStopping("loss", min_delta=1e9, patience=9, restore_best_weights=True)],
    ),
}


@pytest.mark.full
@pytest.mark.parametrize("ending", ENDINGS)
def test_the_last_checkpoint_has_the_final_weights_and_still_resumes_exactly(ending, tmp_path):
    def train(epochs, directory=None, restores_first=False):
        optimizer, callbacks = ENDINGS[ending]()
        job = Job(directory, optimizer=optimizer)
        if restores_first:
            job.manager.restore_or_initialize()
        return job.fit(*callbacks, epochs=epochs).history, job.weights

    _, final = train(2, tmp_path)
    exported, stock = Job(optimizer=ENDINGS[ending]()[0]), Job()
    TrainingCheckpointManager(TrainingState(exported.model), tmp_path).restore_or_initialize()
    tf.train.Checkpoint(model=stock.model).read(str(checkpoint_of(tmp_path, 8) / "state")).expect_partial()
    np.testing.assert_equal([exported.weights, stock.weights, train(2, tmp_path)[1]], [final] * 3)
    np.testing.assert_equal(train(3, tmp_path), train(3))
    np.testing.assert_equal(train(4, tmp_path, restores_first=True), train(4))


class FirstBias(keras.callbacks.Callback):
    bias = None

    def state_dict(self):
        return {}

    def load_state_dict(self, state):
        pass

    def on_epoch_begin(self, epoch, logs=None):
        if self.bias is None:
            self.bias = float(self.model.weights[-1][0])


def flip_a_bit(folder, value):
    (data,) = (one for one in folder.glob("state.data-*") if value.tobytes() in one.read_bytes())
    content = bytearray(data.read_bytes())
    content[content.index(value.tobytes())] ^= 1
    data.write_bytes(content)


@pytest.mark.full
@pytest.mark.parametrize("version", ["", "before_end/"])
@pytest.mark.parametrize("restores", ["in fit", "first", "before the damage"])
def test_damage_to_either_version_of_a_final_state(restores, version, tmp_path, warnings):
    def start():
        job = Job(tmp_path)
        job.manager.keep_policy = LatestN(2)
        return job

    def train(job):
        job.fit(*ENDINGS["best"]()[1])
        return job.weights

    expected, job = train(start()), start()
    if restores == "before the damage":
        job.manager.restore_or_initialize()
    folder = checkpoint_of(tmp_path, 8)
    reader = tf.train.load_checkpoint(str(folder / "state"))
    key = max(one for one in reader.get_variable_to_shape_map() if one.startswith("before_end/"))
    flip_a_bit(folder, reader.get_tensor(version + key.removeprefix("before_end/")))
    if restores == "before the damage":
        with pytest.raises(errors.CheckpointCorruptError, match=r"(?s)Checksum.*move it away") as caught:
            train(job)
        assert caught.value.path == str(folder)
        return
    if restores == "first":
        assert job.manager.restore_or_initialize().step == 6
    np.testing.assert_array_equal(train(job), expected)
    assert sum("Skipping unusable checkpoint" in text for text in warnings) == 1


@pytest.mark.full
def test_a_checkpoint_with_a_damaged_iterator_is_skipped(tmp_path, warnings):
    def start():
        job = Job(tmp_path, examples().batch(4), input_position="iterator")
        job.manager.keep_policy = LatestN(2)
        return job

    interrupted(Job.fit, start(), steps=7)
    (data,) = checkpoint_of(tmp_path, 6).glob("*iterator.data-*")
    data.write_bytes(data.read_bytes()[::-1])
    (job := start()).fit()
    (plain := Job(dataset=examples().batch(4))).fit()
    np.testing.assert_array_equal(job.weights, plain.weights)
    assert sum("Skipping unusable checkpoint" in text for text in warnings) == 1


def saves_after_fit(directory, epochs, *, restores=False, edits=False, **arguments):
    counter = tf.Variable(0)
    optimizer = keras.optimizers.SGD(0.05, use_ema=True, ema_momentum=0.5)
    job = Job(directory, optimizer=optimizer, runs=counter, **arguments)
    if restores:
        job.manager.restore_or_initialize()
    plateau, first = keras.callbacks.ReduceLROnPlateau("loss", 0.5, patience=2, min_delta=1e9), FirstBias()
    history = job.fit(plateau, first, epochs=epochs).history
    if edits:
        job.model.weights[-1].assign([7.0])
    counter.assign_add(1)
    if directory:
        job.model.evaluate(job.dataset, verbose=0)
        job.manager.save(wait=True)
    return history, job.weights, int(counter), first.bias


@pytest.mark.full
@pytest.mark.parametrize("restores", [False, True])
def test_more_epochs_after_a_save_at_the_end_of_the_script(restores, tmp_path, warnings):
    saves_after_fit(tmp_path, 2)
    history, weights, runs, _ = saves_after_fit(tmp_path, 4, restores=restores)
    np.testing.assert_equal((history, weights), saves_after_fit(None, 4)[:2])
    assert runs == 2 and not warnings


@pytest.mark.full
def test_more_epochs_keep_the_edits_that_were_saved_after_fit(tmp_path):
    saves_after_fit(tmp_path, 2, edits=True)
    history, _, _, bias = saves_after_fit(tmp_path, 4)
    assert bias == 7 and history["learning_rate"] == saves_after_fit(None, 4)[0]["learning_rate"]


@pytest.mark.full
def test_more_epochs_without_the_final_state_are_reported(tmp_path, warnings):
    saves_after_fit(tmp_path, 2)
    (final,) = (one for one in Job(tmp_path).manager.directory.records() if one.ended_fit)
    shutil.rmtree(final.path)
    assert len(saves_after_fit(tmp_path, 4)[0]["loss"]) == 2
    assert ["History are reset" in one for one in warnings] == [True]


@pytest.mark.full
def test_an_error_in_on_train_end_loses_no_training(tmp_path):
    def fail(logs):
        raise OSError("The export failed.")

    with pytest.raises(OSError, match="export"):
        Job(tmp_path).fit(keras.callbacks.LambdaCallback(on_train_end=fail))
    seen, logs = Seen(), []
    history = Job(tmp_path).fit(seen, keras.callbacks.LambdaCallback(on_train_end=logs.append)).history
    assert seen.epochs == [] and logs == [{"loss": history["loss"][-1]}]


class TimeLimit(keras.callbacks.Callback):
    def on_train_batch_end(self, batch, logs=None):
        self.model.stop_training = int(self.model.optimizer.iterations) == 5


def test_a_stopped_run_says_so_and_can_continue_at_its_step(tmp_path, warnings):
    arguments = {"validation_data": examples().batch(16), "epochs": 3}
    Job(tmp_path).fit(TimeLimit(), **arguments)
    assert Job(tmp_path).fit(TimeLimit(), **arguments).epoch == [0, 1]
    (warning,) = warnings
    assert "stopped this `fit` at step 5" in warning and "continue_stopped=True" in warning
    job, plain = Job(tmp_path), Job()
    np.testing.assert_equal(
        job.fit(continue_stopped=True, **arguments).history, plain.fit(**arguments).history
    )
    np.testing.assert_array_equal(job.weights, plain.weights)


@pytest.mark.full
def test_more_epochs_after_early_stopping(tmp_path, warnings):
    def stopping(patience):
        return keras.callbacks.EarlyStopping("loss", min_delta=1e9, patience=patience)

    assert Job(tmp_path).fit(stopping(1), epochs=3).epoch == [0, 1]
    assert Job(tmp_path).fit(stopping(1), epochs=9).epoch == [0, 1]
    assert "continue_stopped=True" in warnings[0]
    assert Job(tmp_path).fit(stopping(3), epochs=9, continue_stopped=True).epoch == [0, 1, 2, 3]
