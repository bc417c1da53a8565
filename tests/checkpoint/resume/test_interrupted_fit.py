"""An interrupted `fit` saves, and the same call continues it exactly."""

import itertools
import signal
import threading
import types

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist_ext
from tests.checkpoint.interrupted_jobs import Job, X, assert_resumes, at, press, shuffled
from tests.support import tiers
from tfdist_ext import errors, events
from tfdist_ext._src.base import process_exit
from tfdist_ext._src.checkpoint.workers.background import BackgroundWriter

pytestmark = pytest.mark.ci
STEP = "on_train_batch_end"


def throw():
    raise KeyboardInterrupt


def crash():
    raise RuntimeError


@pytest.fixture(scope="module")
def expected(tmp_path_factory):
    return Job(tmp_path_factory.mktemp("whole")).fit()


@pytest.mark.full
@pytest.mark.parametrize("action", [press, throw])
@pytest.mark.parametrize("side", ["before", "after"])
def test_an_interrupt_in_any_hook_saves_at_the_next_boundary(tmp_path, action, side):
    arguments = {"validation_data": (X, X[:, :1]), "epochs": 5}
    whole, job = Job(tmp_path / "whole", **arguments).fit(), Job(tmp_path / "job", **arguments)
    for hook, number, step in [
        ("on_epoch_begin", 1, 1), ("on_train_batch_begin", 1, 2), (STEP, 1, 3), (STEP, 2, 5),
        ("on_test_batch_end", 1, 10), ("on_epoch_end", 1, 15), ("on_test_end", 1, 20), ("on_epoch_end", 1, 25),
    ]:  # fmt: skip
        job.fail(**{side: [at(hook, number, action)]})
        assert job.manager.steps()[-1] == int(job.model.optimizer.iterations) == job.count.steps == step
    np.testing.assert_equal(job.fit(), whole)


@pytest.mark.full
@pytest.mark.parametrize("action", [press, throw])
@pytest.mark.parametrize("hook", ["on_train_begin", "on_train_end"])
def test_an_interrupt_at_either_end(tmp_path, expected, hook, action):
    job = Job(tmp_path)
    job.fail([at(hook, 1, action)])
    np.testing.assert_equal(job.fit(), expected)


@pytest.mark.parametrize("new", tiers.short(["model"], ["callback", "restore", "model", "everything"]))
def test_objects_can_be_created_again(tmp_path, expected, new):
    job = Job(tmp_path)
    job.fail([at(STEP, 7)])
    if new == "callback":
        job.callback = job.manager.keras_callback()
    elif new == "restore":
        job.manager.restore_or_initialize()
    else:
        data, job = job.data, Job(tmp_path)
        job.data = data if new == "model" else job.data
        job.new_manager()
    np.testing.assert_equal(job.fit(), expected)


CASES = {
    "plain": {},
    "executions": {"size": 2},
    "arrays": {"pipeline": None},
    "large buffer": {"pipeline": lambda data: data.shuffle(200_000, seed=1).batch(4)},
    "repeat": {"pipeline": lambda data: shuffled(data).repeat().prefetch(2), "steps_per_epoch": 4},
    "unknown length": {"pipeline": lambda data: shuffled(data.filter(lambda x, y: True))},
    "two shuffles": {"pipeline": lambda data: shuffled(data.cache()).shuffle(3)},
    "sampled": {
        "pipeline": lambda data: tf.data.Dataset.sample_from_datasets(
            [data.take(8), data.skip(8)], seed=1, rerandomize_each_iteration=True
        ).batch(4)
    },
}


@pytest.mark.full
@pytest.mark.parametrize("mirrored", [False, True])
@pytest.mark.parametrize("case", CASES)
def test_inputs_and_strategies(tmp_path, case, mirrored):
    strategy = tfdist_ext.MirroredStrategy(["CPU:0", "CPU:1"]) if mirrored else None
    assert_resumes(tmp_path, strategy=strategy, **CASES[case])


@pytest.mark.full
def test_a_signal_within_a_step_and_during_a_save(tmp_path, expected):
    job = Job(tmp_path, every=4)
    job.model.make_train_function()
    step = job.model.train_function
    job.model.train_function = lambda iterator: (step(iterator), press())[0]
    job.fail()
    job.model.train_function = step
    listener = events.subscribe(lambda name, _: name == "checkpoint_begun" and press())
    try:
        job.fail()
    finally:
        events.unsubscribe(listener)
    assert job.manager.steps() == [1, 4]
    np.testing.assert_equal(job.fit(), expected)


@pytest.mark.full
@pytest.mark.parametrize("error", [KeyboardInterrupt, RuntimeError])
def test_a_second_interrupt_or_an_error_resumes_from_the_last_checkpoint(tmp_path, expected, caplog, error):
    job = Job(tmp_path, every=4)
    job.fail([at(STEP, 7, crash if error is RuntimeError else lambda: (press(), press()))], error=error)
    job.manager.wait()
    assert job.manager.steps() == [4]
    np.testing.assert_equal(job.fit(), expected)
    assert "checkpoint of step 4" in caplog.text


@pytest.mark.full
def test_a_forwarded_copy_of_the_signal_is_not_a_second_interrupt(tmp_path, monkeypatch):
    copies = []
    clock = types.SimpleNamespace(sleep=lambda seconds: copies.append(press()))
    monkeypatch.setattr(process_exit, "time", clock)
    job = Job(tmp_path)
    job.fail([at(STEP, 7)])
    assert len(copies) == 1 and job.manager.steps() == [7]


@pytest.mark.parametrize("is_new", tiers.short([False], [False, True]))
def test_edits_between_the_calls_are_kept(tmp_path, caplog, is_new):
    def edit(job):
        job.model.set_weights([weight * 2 for weight in job.model.get_weights()])
        job.model.optimizer.learning_rate = job.count.setting = 0.5

    whole, job = Job(tmp_path / "whole"), Job(tmp_path / "job")
    job.fail([at(STEP, 7)])
    edit(job)
    if is_new:
        job.new_manager()
    np.testing.assert_equal(job.fit(), whole.fit([at(STEP, 7, lambda: edit(whole))]))
    assert job.count.setting == 0.5 and "Keeping the changes" in caplog.text
    assert "overwritten" not in caplog.text and "other settings" not in caplog.text


@pytest.mark.full
def test_loading_the_initial_weights_again_resumes_with_a_warning(tmp_path, expected, caplog):
    job = Job(tmp_path)
    initial = job.model.get_weights()
    job.fail([at(STEP, 7)])
    job.model.set_weights(initial)
    np.testing.assert_equal(job.fit(), expected)
    assert "has overwritten" in caplog.text


@pytest.mark.full
@pytest.mark.parametrize(
    ("cause", "updates"), [("no checkpoint", 22), ("compiled", 15), ("epochs differ", 12)]
)
def test_a_call_that_cannot_resume_warns(tmp_path, caplog, cause, updates):
    job = Job(tmp_path)
    job.fail(
        [at(STEP, 7, crash if cause == "no checkpoint" else press)], error=(RuntimeError, KeyboardInterrupt)
    )
    if cause == "compiled":
        job.model.compile("sgd", "mse")
    job.fit(initial_epoch=2 if cause == "epochs differ" else 0)
    assert int(job.model.optimizer.iterations) == updates
    assert "is not resumed" in caplog.text and cause in caplog.text


@pytest.mark.full
@pytest.mark.parametrize("again", ["call", "manager", "program"])
def test_a_later_phase(tmp_path, again):
    whole, job, second = Job(tmp_path / "whole"), Job(tmp_path / "job"), {"initial_epoch": 3, "epochs": 6}
    whole.fit()
    job.fit()
    job.fail([at(STEP, 7)], **second)
    if again != "call":
        job.new_manager()
    if again == "program":
        job.fit()
    np.testing.assert_equal(job.fit(**second), whole.fit(**second))


@pytest.mark.full
def test_a_handler_that_does_not_raise_is_called_and_restored(tmp_path, expected):
    calls = []
    previous = signal.signal(signal.SIGINT, handler := lambda *_: calls.append(1))
    try:
        np.testing.assert_equal(Job(tmp_path).fit([at(STEP, 2)]), expected)
        assert calls == [1] and signal.getsignal(signal.SIGINT) is handler
    finally:
        signal.signal(signal.SIGINT, previous)


def test_a_save_is_still_waited_for_after_an_interrupted_wait(tmp_path):
    writer, may_end = BackgroundWriter(tmp_path), threading.Event()
    writer.submit(may_end.wait)
    previous = signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        with pytest.raises(KeyboardInterrupt):
            threading.Timer(0.1, signal.pthread_kill, [threading.get_ident(), signal.SIGINT]).start()
            writer.wait()
        with pytest.raises(errors.CheckpointError, match="still being written"):
            writer.wait(0)
    finally:
        signal.signal(signal.SIGINT, previous)
        may_end.set()
        writer.wait()


@pytest.mark.full
def test_a_schedule_and_the_best_weights_continue(tmp_path, caplog):
    def callbacks():
        return [
            keras.callbacks.LearningRateScheduler(lambda epoch, rate: rate / 2),
            keras.callbacks.EarlyStopping("loss", patience=9, restore_best_weights=True),
        ]

    job, reused = Job(tmp_path / "job"), callbacks()
    for steps in (7, 3, 5):
        job.fail([at(STEP, steps)], reused)
    np.testing.assert_equal(job.fit(after=reused), Job(tmp_path / "whole").fit(after=callbacks()))
    assert "Keeping" not in caplog.text and "other settings" not in caplog.text


@pytest.mark.full
def test_an_error_in_validation_restores_the_handler(tmp_path):
    Job(tmp_path).fail(validation_data=(X[:, :2], X), error=ValueError)


@pytest.mark.full
def test_a_shuffle_that_cannot_be_rewound_warns(tmp_path, caplog):
    def hidden(data):
        inner = shuffled(data)
        return tf.data.Dataset.range(1).flat_map(lambda _: inner)

    job = Job(tmp_path, pipeline=hidden)
    job.fail([at(STEP, 7)])
    assert job.fit()[-1] == 15 and "cannot be rewound" in caplog.text


@pytest.mark.full
def test_ids_that_were_removed_between_the_calls_stay_removed(tmp_path):
    def create(name):
        job = Job(
            tmp_path / name, pipeline=lambda _: shuffled(tf.data.Dataset.range(20).map(lambda i: (i, [1.0])))
        )
        table = tfdist_ext.layers.DynamicEmbedding(100, 1)
        job.model = keras.Sequential([keras.Input((), dtype="int64"), table])
        job.model.compile("adagrad", "mse")
        job.new_manager()
        return job, lambda: table.remove(np.arange(10))

    whole, remove = create("whole")
    expected = whole.fit([at(STEP, 7, remove)])
    job, remove = create("job")
    job.fail([at(STEP, 7)])
    remove()
    np.testing.assert_equal(job.fit(), expected)


def unseeded(data):
    return data.shuffle(20).batch(4)


def run_cell(job, pipeline, uses_state, **arguments):
    """Creates the dataset again, and returns the arguments of a `fit` that reads it."""
    data = pipeline(tf.data.Dataset.from_tensor_slices((X, X[:, :1])))
    data, validation = data if isinstance(data, tuple) else (data, None)
    if uses_state:
        job.data = data
        job.new_manager()
    job.arguments = {
        "x": job.state.dataset if uses_state else data,
        "validation_data": validation,
        **arguments,
    }
    job.arguments |= {"y": None, "batch_size": None, "shuffle": False}


REBUILT = {
    "plain": unseeded,
    "shuffle last": lambda data: data.batch(4).shuffle(5),
    "fixed order": lambda data: data.shuffle(20, reshuffle_each_iteration=False).batch(4),
    "long": lambda data: (
        unseeded(data.cache())
        .map(lambda x, y: (2 * x, y), num_parallel_calls=2)
        .shuffle(3, seed=5)
        .prefetch(2)
    ),
    "shared with validation": lambda data: ((both := unseeded(data)).take(4), both.skip(4)),
}


@pytest.mark.full
@pytest.mark.parametrize(
    ("case", "mode"),
    [
        *itertools.product(REBUILT, ["fit", "state"]),
        *itertools.product(["long", "shared with validation"], ["mirrored"]),
    ],
)
def test_a_cell_that_shuffles_again_continues_with_the_earlier_seed(tmp_path, caplog, case, mode):
    def create(name):
        strategy = tfdist_ext.MirroredStrategy(["CPU:0", "CPU:1"]) if mode == "mirrored" else None
        job = Job(tmp_path / name, strategy, pipeline=None)
        run_cell(job, REBUILT[case], mode == "state")
        next(iter(job.data or job.arguments["x"]))  # Only the first dataset is looked at.
        return job

    whole, later = create("whole"), {"initial_epoch": 3, "epochs": 4}
    expected, job = [whole.fit(), whole.fit(**later)], create("job")
    for step in (2, 4):
        job.fail([at(STEP, step)])
        run_cell(job, REBUILT[case], mode == "state")
    np.testing.assert_equal([job.fit(), job.fit(**later)], expected)
    assert "input has changed" not in caplog.text


@pytest.mark.full
@pytest.mark.parametrize(
    ("before", "after"),
    [
        (unseeded, shuffled),
        (shuffled, unseeded),
        (shuffled, lambda data: data.shuffle(20, seed=3).batch(4)),
        (unseeded, lambda data: tf.random.set_seed(2) or unseeded(data)),
        (unseeded, lambda data: data.shuffle(10).batch(4)),
        (unseeded, lambda _: unseeded(tf.data.Dataset.from_tensor_slices((-X, X[:, :1])))),
        [lambda data: data.shuffle(20, reshuffle_each_iteration=False).take(16).batch(4)] * 2,
        [lambda data: unseeded(data).ignore_errors()] * 2,
    ],
    ids=[
        "seeded",
        "unseeded",
        "other seed",
        "global seed",
        "buffer",
        "data",
        "split",
        "no copy",
    ],
)
def test_a_cell_that_may_shuffle_differently_warns(tmp_path, caplog, before, after):
    job = Job(tmp_path, pipeline=None)
    run_cell(job, before, uses_state=True)
    job.fail([at(STEP, 2)])
    run_cell(job, after, uses_state=True)
    job.fit()
    assert "The input has changed" in caplog.text and "starts over" in caplog.text
