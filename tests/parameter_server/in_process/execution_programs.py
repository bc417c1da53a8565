"""Runs on the chief: training with `steps_per_execution > 1`, where the servers run the ledger."""

import contextlib
import dataclasses
import itertools
import signal
import threading
import time
from unittest import mock

import keras
import numpy as np
import tensorflow as tf
from absl import logging
from tensorflow.python.data.experimental.ops import testing as tf_data_testing

import tfdist_ext
from tests.parameter_server.in_process import elastic_programs, models
from tests.synchronous.mirrored import oracle
from tfdist_ext import events
from tfdist_ext._src.parameter_server.executions.record import Publisher
from tfdist_ext._src.parameter_server.executions.remote_scheduler import RemoteScheduler
from tfdist_ext._src.parameter_server.program import train_program
from tfdist_ext.checkpoint import EverySteps, TrainingCheckpointManager, TrainingState

ROWS = 22
_SHARDS = tf.distribute.experimental.partitioners.FixedShardsPartitioner(2)


@contextlib.contextmanager
def heard(name):
    seen = []
    listener = events.subscribe(lambda event, fields: seen.append(dict(fields)) if event == name else None)
    try:
        yield seen
    finally:
        events.unsubscribe(listener)


@contextlib.contextmanager
def recording():
    """Asserts that the servers ran the executions, and yields their record."""
    record, publish = [], Publisher.publish

    def keeping(self, entries, offset):
        record.extend(entries)
        return publish(self, entries, offset)

    with mock.patch.object(Publisher, "publish", keeping):
        yield record
    assert any(entry[0] == "applied" for entry in record)


class Averaging(keras.Sequential):
    """Keeps a moving average of a weight, counts examples, and has logs of its own."""

    def __init__(self, layers):
        super().__init__(layers)
        self.average = self.add_weight((1,), "zeros", trainable=False)
        self.seen = self.add_weight((), "zeros", dtype="int64", trainable=False)

    def train_step(self, data):
        x, y = data
        with tf.GradientTape() as tape:
            errors = tf.square(self(x, training=True) - y)
            loss = tf.reduce_mean(errors)
        self.optimizer.apply(tape.gradient(loss, self.trainable_variables), self.trainable_variables)
        self.seen.assign_add(tf.shape(x, tf.int64)[0])
        self.average.assign(0.9 * self.average + 0.1 * self.layers[-1].bias)
        return {"own": loss, "total": tf.reduce_sum(errors)}


def _adam(**arguments):
    return lambda: keras.optimizers.Adam(0.05, **arguments)


@dataclasses.dataclass
class Case:
    optimizer: object = dataclasses.field(default_factory=_adam)
    loss: object = "mse"
    hidden: object = lambda: [keras.layers.Dense(8, activation="tanh")]
    kind: type = keras.Sequential
    policies: tuple = ("bounded 0", "synchronous")
    ids: bool = False
    weighted: bool = False
    data: object = lambda batches: batches
    fit: dict = dataclasses.field(default_factory=dict)
    strategy: dict = dataclasses.field(default_factory=dict)


def _table(rows=40):
    return [keras.layers.Embedding(rows, 4), keras.layers.Flatten()]


CASES = {
    "normalization and dropout": Case(
        hidden=lambda: [keras.layers.Dense(8), keras.layers.BatchNormalization(), keras.layers.Dropout(0.3)],
        strategy={"match_single_device": False},  # Otherwise the chief dispatches the rounds.
    ),
    "sharded table, unknown length": Case(
        lambda: keras.optimizers.Adagrad(0.1), hidden=_table, ids=True, strategy={"partitioner": _SHARDS},
        data=lambda batches: batches.filter(lambda *_: True),
    ),
    "large table": Case(lambda: keras.optimizers.SGD(0.1), hidden=lambda: _table(20_000), ids=True),
    "large kernel": Case(hidden=lambda: [keras.layers.Dense(300, activation="tanh") for _ in range(2)]),
    "global clipping on shards": Case(_adam(global_clipnorm=0.1), strategy={"partitioner": _SHARDS}),
    "loss scaling on shards": Case(
        lambda: keras.optimizers.LossScaleOptimizer(keras.optimizers.SGD(0.05), dynamic_growth_steps=2),
        strategy={"partitioner": _SHARDS},
    ),
    "summed loss": Case(loss=keras.losses.MeanSquaredError(reduction="sum")),
    "weighted loss": Case(loss=keras.losses.MeanSquaredError(reduction="mean_with_sample_weight"), weighted=True),
    "accumulation, averaging and a schedule": Case(
        lambda: keras.optimizers.SGD(
            keras.optimizers.schedules.ExponentialDecay(0.1, 2, 0.5), gradient_accumulation_steps=2, use_ema=True
        )
    ),
    "custom step": Case(kind=Averaging, policies=("synchronous",)),
    "steps per epoch": Case(data=lambda batches: batches.repeat(), fit={"steps_per_epoch": 4}),
    "validation": Case(fit={"validation_data": oracle.regression_data(6)}),
    "warm start": Case(strategy={"warm_start_steps": 3}, policies=("bounded 0",)),
    "rounded transfers": Case(strategy={"transfer_dtype": "bfloat16"}),
}  # fmt: skip


def both_ways(cluster, name, policy):
    """Returns the float64 runs with two steps per execution and with one, which other tests hold to one device."""
    case, runs = CASES[name], []
    x, y = oracle.regression_data(ROWS)
    draw = np.random.default_rng(0)
    arrays = draw.integers(40, size=(ROWS, 3)) if case.ids else x, y, *[draw.random(ROWS)] * case.weighted
    for size in (2, 1):
        models.in_double_precision()
        placed = models.strategy(cluster, policy, **case.strategy)
        with placed.scope():
            inputs = keras.Input((3,), dtype="int64" if case.ids else None)
            model = case.kind([inputs, *case.hidden(), keras.layers.Dense(1)])
            model.compile(case.optimizer(), case.loss, metrics=["mae"], steps_per_execution=size)
        with recording() if size > 1 else contextlib.nullcontext():
            history = model.fit(case.data(models.batched(arrays, 4)), epochs=2, verbose=0, **case.fit)
        counts = {**placed.statistics["total"], "waited_seconds": None, "ages": None}
        runs.append({**models.run_of(model, history), "statistics": counts})
    return runs


def rounds_of_many_sizes(cluster, name, last_rounds):
    """Returns the float64 runs on the servers and on one device, and how many functions the chief traced to apply."""
    case, size, runs = CASES[name], cluster[0], []
    placed = models.strategy(cluster, "synchronous", **case.strategy)
    for strategy, batch in ((tf.distribute.get_strategy(), 2 * size), (placed, 2)):
        models.in_double_precision()
        with strategy.scope():
            inputs = keras.Input((3,), dtype="int64" if case.ids else None)
            model = case.kind([inputs, *case.hidden(), keras.layers.Dense(1)])
            # The loss object of a case was created in float32.
            loss = keras.losses.deserialize(keras.losses.serialize(keras.losses.get(case.loss)))
            model.compile(case.optimizer(), loss)
        for last in last_rounds:
            rows = 2 * (size + last) - 1
            x, y = oracle.regression_data(rows)
            x = np.random.default_rng(0).integers(40, size=(rows, 3)) if case.ids else x
            history = model.fit(models.batched((x, y), batch), verbose=0, shuffle=False)
        runs.append(models.run_of(model, history))
    return runs[1], runs[0], len(model.train_function._driver._program._apply_functions)


def small_rounds_in_a_loop(cluster):
    with mock.patch.multiple(train_program, _MOST_UNROLLED=0, _MOST_UNROLLED_COMPLETE=0):
        return rounds_of_many_sizes(cluster, "large table", [1, 3])


class Witness(keras.Model):
    """Counts how often each example is applied, and stores the sum of the counts that its worker had read."""

    def __init__(self, rows):
        super().__init__()
        self.counts, self.read = (self.add_weight((rows,), "zeros") for _ in range(2))
        self.built = True

    def call(self, x):
        return tf.linalg.matvec(x, self.counts + self.read * tf.stop_gradient(tf.reduce_sum(self.counts)))[
            :, None
        ]


def witness(placed, rows, size=3):
    with placed.scope():
        model = Witness(rows)
        model.compile(
            keras.optimizers.SGD(1.0), models.MinusOutput(reduction="sum"), steps_per_execution=size
        )
    return model


def with_slow_shard(placed, rows, seconds=0.02, other_seconds=0.001):
    """Returns batches of one example, of which worker 0 reads its own slowly."""

    def dataset(context):
        shard = models.numbered_rows(rows, 1).shard(context.num_input_pipelines, context.input_pipeline_id)
        delay = other_seconds if context.input_pipeline_id else seconds
        return shard.apply(tf_data_testing.sleep(int(delay * 1e6)))

    return placed.distribute_datasets_from_function(dataset)


def with_a_straggler(cluster, policy, rows=48):
    """Returns the record of one epoch, and what the variables say of it."""
    models.in_single_precision()
    placed = models.strategy(cluster, policy, _SHARDS if cluster[1] > 1 else None, requeue_dropped=True)
    model = witness(placed, rows)
    with recording() as record:
        model.fit(with_slow_shard(placed, rows), verbose=0, shuffle=False)
    counts, read = model.get_weights()
    total = placed.statistics["total"]
    return {
        "record": record, "counts": counts, "read": read, "iterations": int(model.optimizer.iterations),
        "applied": total["applied"], "dropped": total["dropped"],
    }  # fmt: skip


def with_merged_dropout(cluster, size, rows=48, **arguments):
    """Returns the counter of a seed generator, and the numbers of updates and of applied pushes."""
    models.in_single_precision()
    placed = models.strategy(cluster, "merged 1", **arguments)
    with placed.scope():
        dropout = keras.layers.Dropout(0.5, seed=1)
        model = keras.Sequential([keras.Input((rows,)), dropout, keras.layers.Dense(1)])
        model.compile("sgd", "mse", steps_per_execution=size)
    model.fit(with_slow_shard(placed, rows), verbose=0, shuffle=False)
    draws = dropout.seed_generator.state.numpy()[1]
    return int(draws), int(model.optimizer.iterations), placed.statistics["total"]["applied"]


def with_eviction(cluster, rows=48):
    """Trains three of four workers until the slow one is evicted. Returns the evictions, and the counts per epoch."""
    models.in_single_precision()
    rule = tfdist_ext.EvictStragglers(slowdown=3, window_seconds=5)
    placed = models.strategy(cluster, elastic=tfdist_ext.Elastic(min_workers=3, max_workers=3, evict=rule))
    model = witness(placed, rows)
    with heard("worker_evicted") as evictions, recording(), elastic_programs.worker_0_seems_slow():
        stop = keras.callbacks.LambdaCallback(
            on_epoch_end=lambda *_: setattr(model, "stop_training", bool(evictions))
        )
        data = with_slow_shard(placed, rows)
        history = model.fit(
            data, epochs=elastic_programs.MAX_EPOCHS, verbose=0, shuffle=False, callbacks=[stop]
        )
    return [[one["task"], one["replacement"]] for one in evictions], model.get_weights()[0] / len(
        history.epoch
    )


def with_a_failing_step(cluster, rows=12):
    """Returns the error of an ID that is out of range in mid-epoch, and the updates of a later `fit`."""
    models.in_single_precision()
    with models.strategy(cluster, "bounded 1").scope():
        model = keras.Sequential([keras.Input((1,), dtype="int64"), *_table(20_000), keras.layers.Dense(1)])
        model.compile("sgd", "mse", steps_per_execution=3)
    ids, y = np.arange(rows)[:, None], np.zeros((rows, 1), "float32")
    message = ""
    try:
        model.fit(models.batched((np.where(ids == 7, 10**6, ids), y), 1), verbose=0, shuffle=False)
    except tf.errors.InvalidArgumentError as error:
        message = str(error)
    before = int(model.optimizer.iterations)
    with recording():
        model.fit(ids, y, batch_size=1, verbose=0)
    return message, int(model.optimizer.iterations) - before


def with_callbacks(cluster, rows=24):
    """Uses the workers for other things between executions. Returns the counts, and the updates that callbacks saw."""
    models.in_single_precision()
    placed = models.strategy(cluster, "bounded 4")
    model, other, seen = witness(placed, rows), witness(placed, rows), []
    data = models.numbered_rows(rows, 1)
    nothing = np.zeros((1, rows), "float32"), np.zeros((1, 1), "float32")
    actions = {
        2: lambda: model.predict(nothing[0], verbose=0),
        5: lambda: other.fit(data, verbose=0, shuffle=False),
        8: lambda: (keras.utils.set_random_seed(1), tf.test.experimental.sync_devices()),
        11: lambda: model.train_on_batch(*nothing),
    }

    class Interrupting(keras.callbacks.Callback):
        def on_train_batch_end(self, batch, logs=None):
            actions.get(batch, lambda: None)()
            seen.append(int(model.get_weights()[0].sum()))

    with recording():
        model.fit(data, verbose=0, shuffle=False, callbacks=[Interrupting()])
    applied = placed.statistics["total"]["applied"]
    return {
        "counts": model.get_weights()[0],
        "other": other.get_weights()[0],
        "seen": seen,
        "applied": applied,
    }


def interrupted(cluster, rows=40):
    """Presses Ctrl-C within one long execution. Returns the counts of that `fit` and the weights after another."""
    models.in_single_precision()
    placed = models.strategy(cluster)
    model = witness(placed, rows, size=10**6)
    endless = models.numbered_rows(rows, 1).repeat()
    press = threading.Timer(0.1, signal.raise_signal, [signal.SIGINT])
    listener = events.subscribe(
        lambda name, _: name == "step_applied" and press.ident is None and press.start()
    )
    try:
        model.fit(endless, steps_per_epoch=10**6, verbose=0, shuffle=False)
    except KeyboardInterrupt:
        before = model.get_weights()[0]
    finally:
        events.unsubscribe(listener)
    counted = placed.statistics["total"]["applied"], int(model.optimizer.iterations), int(before.sum())
    model.fit(models.numbered_rows(rows, 1), verbose=0, shuffle=False)
    return {"counted": counted, "added": model.get_weights()[0] - before}


def with_broken_calls(cluster, rows=24):
    """Returns the counts if some calls of the chief fail before they reach the servers, and others afterwards."""
    models.in_single_precision()
    placed = models.strategy(cluster, "bounded 4", _SHARDS)
    model, run, calls = witness(placed, rows), RemoteScheduler.run, itertools.count()

    def breaking(self, function, *request):
        def call(text):
            number = next(calls)
            outputs = None if number in (0, 5) else function(text)
            if number in (0, 2, 3, 5, 7):
                raise tf.errors.UnavailableError(None, None, "Socket closed")
            return outputs

        return run(self, call, *request)

    with mock.patch.object(RemoteScheduler, "run", breaking), heard("step_applied") as updates:
        model.fit(models.numbered_rows(rows, 1), verbose=0, shuffle=False)
    return model.get_weights()[0], [update["version"] for update in updates]


def resumed(cluster, directory, policy, sizes, rows=24):
    """Fails in mid-epoch and resumes with another `steps_per_execution`; returns the counts after two epochs."""

    class Failing(keras.callbacks.Callback):
        def on_train_batch_begin(self, batch, logs=None):
            if batch >= 6:
                raise InterruptedError

    for size, more in zip(sizes, ([Failing()], []), strict=True):
        models.in_single_precision()
        placed = models.strategy(cluster, policy, _SHARDS, requeue_dropped=True)
        model = witness(placed, rows, size)
        state = TrainingState(model, models.numbered_rows(rows, 1))
        manager = TrainingCheckpointManager(state, directory, save=EverySteps(3), stop_on_sigterm=False)
        with contextlib.suppress(InterruptedError), heard("step_applied") as updates:
            model.fit(state.dataset, epochs=2, verbose=0, callbacks=[manager.keras_callback(), *more])
        manager.wait()
    total = placed.statistics["total"]
    return {"counts": model.get_weights()[0], "first": updates[0]["version"], "applied": total["applied"]}


def on_the_chief(cluster, cause, rows=8):
    """Returns the warnings of two calls of `fit` that the chief has to dispatch, and the counts."""
    models.in_single_precision()
    policy = {"policy": "clock 0, in order", "round": "synchronous"}.get(cause, "asynchronous")
    placed = models.strategy(cluster, policy, **({"push_every_steps": 2} if cause == "push" else {}))
    model, data = witness(placed, rows), models.numbered_rows(rows, 1)
    if cause == "round":
        with placed.scope():
            model.compile(model.optimizer, keras.losses.Dice(), steps_per_execution=3)
    if cause == "input":
        data = data.map(lambda x, y: (tf.ensure_shape(tf.numpy_function(np.copy, [x], x.dtype), x.shape), y))
    token = "unknown" if cause == "server" else tfdist_ext._src.parameter_server.scheduling.ASK
    with (
        mock.patch.object(logging, "warning") as warning,
        mock.patch("tfdist_ext._src.parameter_server.scheduling.ASK", token),
    ):
        for _ in range(2):
            model.fit(data, verbose=0, shuffle=False)
    said = [call.args[0] % call.args[1:] for call in warning.call_args_list]
    return [text for text in said if "steps_per_execution" in text], placed.statistics["total"][
        "rows_applied"
    ]


def with_a_slow_server(cluster, rows=8, seconds=0.3):
    """Returns when each server finished each update, for which ps:1 sleeps, and the `updates_timed` events."""
    models.in_single_precision()
    placed = models.strategy(cluster)
    times = {"fast": [], "slow": []}

    def note(name):
        time.sleep(seconds if name == b"slow" else 0)
        times[name.decode()].append(time.time())
        return np.float32(0)

    tfdist_ext._src.base.compat.register_python_function("note", note)

    class Noting(keras.optimizers.SGD):
        def update_step(self, gradient, variable, learning_rate):
            name = "slow" if "task:1" in variable.device else "fast"
            with tf.device(variable.device), tf.control_dependencies([variable.read_value(), gradient]):
                (zero,) = tf.raw_ops.PyFunc(input=[tf.constant(name)], token="note", Tout=[tf.float32])
                tfdist_ext._src.base.compat.run_independently(zero.op)
                variable.assign_sub(gradient + tf.reshape(zero, []))

    with mock.patch.object(placed.extended.placer, "_full_bytes", 1), placed.scope():
        model = Witness(rows)
        model.compile(Noting(1.0), models.MinusOutput(reduction="sum"), steps_per_execution=rows)
    with recording(), heard("updates_timed") as timed:
        model.fit(models.numbered_rows(rows, 1), verbose=0, shuffle=False)
    return {**times, "timed": timed}


def graph_sizes(cluster, workers):
    """Returns the number of operations in the functions of `Synchronous` rounds."""
    models.in_single_precision()
    model = witness(
        models.strategy(
            cluster, "synchronous", elastic=tfdist_ext.Elastic(min_workers=1, max_workers=workers)
        ),
        7,
    )
    model.fit(models.numbered_rows(7, 1), verbose=0, shuffle=False)
    loops = model.train_function._driver._loops
    graphs = [function.graph.as_graph_def() for function in (loops.run, loops.work)]
    return [len(graph.node) + sum(len(f.node_def) for f in graph.library.function) for graph in graphs]
