"""Steps are counted one by one where the graph of a call takes no times: on GPUs, with several steps a call."""

import itertools
import types

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist_ext
from tfdist_ext import events
from tfdist_ext._src.synchronous.pacing.request import Request
from tfdist_ext._src.synchronous.steps import step_clock
from tfdist_ext._src.synchronous.steps.step_times import LinkTimes

pytestmark = pytest.mark.quick


@pytest.fixture
def told():
    """What is told of steps."""
    seen = []
    listener = events.subscribe(lambda name, fields: seen.append(fields) if name == "steps_timed" else None)
    yield seen
    events.unsubscribe(listener)


class Model:
    """As much of a model as a clock looks at, restored after 30 steps."""

    steps_per_execution = 4

    def __init__(self):
        self.optimizer = types.SimpleNamespace(iterations=30)


def clock_of_gpus():
    extended = types.SimpleNamespace(
        worker_devices=("/job:localhost/device:GPU:0",), num_workers=1, task_name="worker:0",
        timed_group=None, take_link_times=LinkTimes, pacing=types.SimpleNamespace(request=Request()),
    )  # fmt: skip
    return step_clock.StepClock(extended)


def test_the_last_call_of_an_epoch_has_the_steps_that_were_left(told):
    model, clock = Model(), clock_of_gpus()

    def run(num_steps):
        model.optimizer.iterations += num_steps

    timed = clock.timed(run, model)
    for _ in range(2):
        for num_steps in (4, 4, 2):
            timed(num_steps)
        clock.tell(model, ends_epoch=True)
    steps = [
        number for fields in told for number in range(fields["first"], fields["first"] + len(fields["began"]))
    ]
    assert steps == list(range(31, 51))
    for fields in told:
        assert (fields["ended"] >= fields["began"]).all() and (
            fields["began"][1:] >= fields["ended"][:-1] - 1e-6
        ).all()


def test_tracing_and_graph_optimization_are_startup_and_not_input(told, monkeypatch):
    now = 100.0
    monkeypatch.setattr(step_clock, "time", types.SimpleNamespace(time=lambda: now))
    model, clock = Model(), clock_of_gpus()

    def run(traces):
        nonlocal now
        if traces:
            now += 5.0
            clock.new_step(of_several=False).end(tf.constant([8]))
        # The graph's first mark comes after two seconds, and its end one second later.
        clock.note([tf.constant([now + 2.0, 8.0], tf.float64)])
        now += 3.0

    timed = clock.timed(run, model)
    for traces in (True, False, True):
        timed(traces)
    assert [fields["startup_seconds"].item() for fields in told] == [7.0, 0.0, 7.0]
    assert [fields["seconds"]["input"].item() for fields in told] == [0.0, 2.0, 0.0]
    assert [fields["seconds"]["compute"].item() for fields in told] == [1.0] * 3


def test_no_steps_of_another_model_are_counted_twice(told):
    """As in training that alternates between two models."""
    first, second, clock = Model(), Model(), clock_of_gpus()
    clock.timed(lambda _: None, first)(None)
    clock.tell(second)
    assert [len(fields["began"]) for fields in told] == [4]


def test_workers_that_began_apart_look_at_their_times_after_the_same_steps(told, monkeypatch):
    # They wait for each other in each step: whoever looks holds up all.
    now = 100.0
    monkeypatch.setattr(step_clock, "time", types.SimpleNamespace(time=lambda: now))
    models = [Model(), Model()]
    clocks = [clock_of_gpus() for _ in models]
    calls = [clock.timed(lambda _: None, model) for clock, model in zip(clocks, models, strict=True)]
    looked = [[], []]
    for step in range(40):
        now += 0.25
        for worker, call in enumerate(calls):
            if worker == 0 or step >= 5:  # The second one begins later.
                told.clear()
                call(None)
                looked[worker] += [now] if told else []
    # The first call of each is told at once.
    assert looked[0] == [100.25, 102.0, 104.0, 106.0, 108.0, 110.0]
    assert looked[1] == [101.5, 102.0, 104.0, 106.0, 108.0, 110.0]


def test_a_train_function_can_be_called_inside_a_tf_function(told, monkeypatch):
    monkeypatch.setattr(step_clock, "_MOST_CALLS", 1)  # Reads the times after every call.
    examples = np.arange(48.0).reshape(24, 2) / 48, np.ones((24, 1))
    dataset = tf.data.Dataset.from_tensor_slices(examples).batch(8)

    def create_model():
        model = keras.Sequential([keras.Input((2,)), keras.layers.Dense(1, kernel_initializer="zeros")])
        model.compile("sgd", "mse")
        return model

    reference = create_model()
    reference.fit(dataset, shuffle=False, verbose=0)
    with tfdist_ext.MirroredStrategy(["CPU:0"]).scope():
        model = create_model()
        model.make_train_function()
    step = model.train_function
    functions = itertools.cycle(
        [tf.function(step, autograph=False), step, tf.function(step, autograph=False)]
    )
    model.train_function = lambda iterator: next(functions)(iterator)
    model.fit(dataset, shuffle=False, verbose=0)
    for actual, expected in zip(model.get_weights(), reference.get_weights(), strict=True):
        np.testing.assert_allclose(actual, expected, rtol=1e-5)
    assert [len(fields["began"]) for fields in told] == [1]  # Only the eager call is timed.
