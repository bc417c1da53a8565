"""Participants enclose the callbacks in a fixed order, and the callbacks see what they see in plain Keras."""

import contextlib
import gc
import json
import subprocess
import sys
import textwrap
import threading
import weakref

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist_ext
from tfdist_ext import checkpoint, events
from tfdist_ext._src.step.loop import loop as loops
from tfdist_ext._src.step.loop.callbacks import ParticipatingCallback
from tfdist_ext._src.step.loop.participant import Participant, Stage

pytestmark = [pytest.mark.quick, pytest.mark.processes]
X = np.ones((4, 1), np.float32)


@pytest.fixture(scope="module")
def strategy():
    return tfdist_ext.MirroredStrategy(["CPU:0"])


def new_model(strategy=None):
    with strategy.scope() if strategy else contextlib.nullcontext():
        model = keras.Sequential([keras.Input((1,)), keras.layers.Dense(1)])
        model.compile("sgd", "mse", jit_compile=False)
    return model


class Noting(ParticipatingCallback, Participant):
    def __init__(self, stage, seen):
        super().__init__()
        self.stage, self.seen = stage, seen

    def participant(self, callbacks):
        return self

    @contextlib.contextmanager
    def around(self, event, value=None):
        self.seen.append(f"{self.stage.name} enters {event}")
        yield value
        self.seen.append(f"{self.stage.name} exits {event}")

    def beginning(self):
        return self.around("begin")

    def ending_epoch(self, epoch, logs):
        return self.around("epoch")

    def ending(self, logs):
        return self.around("end", logs)


class Forwarding(keras.callbacks.Callback):
    def __init__(self, callbacks):
        super().__init__()
        self.inner = keras.callbacks.CallbackList(callbacks)
        for name in ("set_model", "on_train_begin", "on_epoch_end", "on_train_end"):
            setattr(self, name, getattr(self.inner, name))


@pytest.mark.parametrize("holder", [None, keras.callbacks.CallbackList, Forwarding])
def test_the_stage_decides_the_order_and_validation_does_not_begin_again(strategy, holder):
    seen = []
    callbacks = [
        Noting(Stage.OUTPUT, seen),
        keras.callbacks.LambdaCallback(
            on_train_begin=lambda logs: seen.append("begin"),
            on_epoch_end=lambda epoch, logs: seen.append("epoch"),
            on_train_end=lambda logs: seen.append("end"),
        ),
        Noting(Stage.CHECKPOINTS, seen),
    ]
    given = [holder(callbacks)] if holder else callbacks
    new_model(strategy).fit(X, X, validation_data=(X, X), callbacks=given, verbose=0)
    pattern = ["CHECKPOINTS enters {}", "OUTPUT enters {}", "{}", "OUTPUT exits {}", "CHECKPOINTS exits {}"]
    assert seen == [line.format(event) for event in ("begin", "epoch", "end") for line in pattern]


def test_a_subclass_of_callback_list_receives_every_event(strategy):
    class Counting(keras.callbacks.CallbackList):
        seen = []

        def on_epoch_end(self, epoch, logs=None):
            self.seen.append(("epoch", epoch))
            super().on_epoch_end(epoch, logs)

        def on_epoch_begin(self, epoch):
            super().on_epoch_begin(epoch)

        def on_test_batch_end(self, batch, logs=None):
            self.seen.append(("validation", batch))

    model = new_model(strategy)
    history = model.fit(X, X, validation_data=(X, X), callbacks=Counting(add_history=True, model=model))
    assert Counting.seen == [("validation", 0), ("epoch", 0)]
    assert sorted(history.history) == ["loss", "val_loss"]


def test_nested_loops_see_their_own_strategy(strategy):
    distributed, plain, seen = new_model(strategy), new_model(), []

    def note(*_):
        seen.append(loops.current().strategy)

    def evaluate_distributed(_):
        distributed.evaluate(X, X, verbose=0, callbacks=[keras.callbacks.LambdaCallback(on_test_end=note)])
        note()

    def evaluate_plain(_):
        inner = keras.callbacks.LambdaCallback(on_test_begin=evaluate_distributed)
        plain.evaluate(X, X, verbose=0, callbacks=[inner])
        note()

    distributed.fit(X, X, verbose=0, callbacks=[keras.callbacks.LambdaCallback(on_train_end=evaluate_plain)])
    assert seen == [strategy, None, strategy] and loops.current() is None


def test_loops_on_two_threads_keep_their_own_participants(strategy):
    both_running, seen = threading.Barrier(2, timeout=60), {0: [], 1: []}

    class Meeting(keras.callbacks.Callback):
        def set_model(self, model):
            both_running.wait()

    def fit(model, notes):
        model.fit(X, X, verbose=0, callbacks=[Meeting(), Noting(Stage.OUTPUT, notes)])

    threads = [threading.Thread(target=fit, args=(new_model(), notes)) for notes in seen.values()]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(60)
    assert seen[0] == seen[1] and len(seen[0]) == 6


def test_a_loop_does_not_keep_its_input(strategy):
    x = X.copy()
    reference = weakref.ref(x)
    new_model(strategy).evaluate(x, X, verbose=0)
    del x
    gc.collect()
    assert reference() is None


def test_each_epoch_is_reported_once_by_fit_and_by_a_custom_loop(strategy):
    model, seen = new_model(strategy), []
    listener = events.subscribe(lambda name, fields: seen.append((name, fields)))
    try:
        model.fit(X, X, verbose=0, callbacks=[Forwarding([keras.callbacks.History()])])
        callbacks = keras.callbacks.CallbackList(add_history=True, model=model)
        callbacks.on_train_begin()
        callbacks.on_epoch_begin(7)
        model.train_on_batch(X, X)
        callbacks.on_epoch_end(7, {"loss": 0.5})
    finally:
        events.unsubscribe(listener)
    epochs = [fields for name, fields in seen if name == "epoch_ended"]
    assert [one["epoch"] for one in epochs] == [0, 7] and epochs[1]["logs"] == {"loss": 0.5}
    assert sum(len(fields["began"]) for name, fields in seen if name == "steps_timed") == 2


def test_a_custom_loop_accepts_a_callback_that_has_no_model(strategy):
    class Uninitialized(keras.callbacks.Callback):
        def __init__(self):
            self.epochs = []

        def on_epoch_end(self, epoch, logs=None):
            self.epochs.append(epoch)

    callback = Uninitialized()
    callbacks = keras.callbacks.CallbackList([callback])
    callbacks.on_epoch_begin(3)
    callbacks.on_epoch_end(3)
    assert callback.epochs == [3]


def test_the_checkpoint_callback_rejects_a_custom_loop(tmp_path):
    model = new_model()
    state = checkpoint.TrainingState(model=model, dataset=tf.data.Dataset.from_tensors((X, X)))
    callback = checkpoint.TrainingCheckpointManager(state, tmp_path).keras_callback()
    with pytest.raises(ValueError, match="only in the `callbacks` of Keras' `fit`.*save_if_due"):
        keras.callbacks.CallbackList([callback], model=model).on_train_begin()


PROGRAM = """
import json, sys, keras, numpy as np, tensorflow as tf, tfdist_ext

class Recorder(keras.callbacks.Callback):
    def __init__(self):
        super().__init__()
        self.seen = []
        for name in dir(self):
            if name.startswith(("on_", "set_")):
                setattr(self, name, self.recording(name, getattr(self, name)))

    def recording(self, name, method):
        def record(*args, **kwargs):
            shown = [value for value in (*args, *kwargs.values()) if not isinstance(value, keras.Model)]
            self.seen.append(f"{name} {shown}")
            method(*args, **kwargs)
        return record

def new_model():
    model = keras.Sequential([keras.Input((1,)), keras.layers.Dense(1, kernel_initializer="ones")])
    model.compile("sgd", "mse")
    return model

x = np.arange(6, dtype="float32")[:, None]

def events():
    model, recorder = new_model(), Recorder()
    arguments = {"batch_size": 4, "verbose": 0, "callbacks": [recorder]}
    model.fit(x, -x, epochs=2, shuffle=False, validation_data=(x, x), **arguments)
    model.evaluate(x, x, **arguments)
    model.predict(x, **arguments)
    return recorder.seen

def resumable(model):
    state = tfdist_ext.checkpoint.TrainingState(model=model, dataset=tf.data.Dataset.from_tensors((x, x)))
    resumable.manager = tfdist_ext.checkpoint.TrainingCheckpointManager(state, sys.argv[1])
    return {"x": state.dataset, "callbacks": [resumable.manager.keras_callback()], "verbose": 0}

before = events()
model = new_model()
model.fit(**resumable(model))
tfdist_ext.MirroredStrategy(["CPU:0"])
print(json.dumps([before, events(), resumable.manager.steps()]))
"""


def test_plain_callbacks_are_unaffected_and_the_first_checkpoint_callback_may_be_created_in_the_call(
    preloaded_python, tmp_path
):
    command = [sys.executable, "-c", textwrap.dedent(PROGRAM), str(tmp_path)]
    run = subprocess.run(command, capture_output=True, text=True, timeout=180)
    assert run.returncode == 0, run.stderr[-2000:]
    before, after, steps = json.loads(run.stdout.splitlines()[-1])
    assert after == before and len(before) > 50
    assert steps == [1]
