"""Runs on the chief: training whose result is known."""

import dataclasses
import gc
import threading
from unittest import mock

import keras
import numpy as np
import tensorflow as tf
from tensorflow.python.data.experimental.ops import testing as tf_data_testing

import tfdist_ext
from tests.parameter_server.in_process import models
from tests.synchronous.mirrored import oracle
from tfdist_ext import events
from tfdist_ext._src.parameter_server.engine.push_job import PushJob
from tfdist_ext._src.parameter_server.update_policies.deadlines import DeadlineRule
from tfdist_ext.update_policies import BoundedStaleness, Status, Synchronous


def against_one_device(cluster, policy, randomness, batch_size, one_device_batch_size, rows=22):
    """Trains under a policy and on one device, in double precision."""
    models.in_double_precision()
    data = oracle.regression_data(rows)
    placed = models.strategy(cluster, policy)
    with placed.scope():
        model = models.network(randomness=randomness)
    history = model.fit(models.batched(data, batch_size), epochs=3, verbose=0)
    distributed = models.run_of(model, history)
    distributed["evaluation"] = model.evaluate(models.batched(data, 5), verbose=0, return_dict=True)
    distributed["prediction"] = model.predict(models.batched(data[0], 5), verbose=0)
    models.in_double_precision()
    one = models.network(randomness=randomness)
    history = one.fit(models.batched(data, one_device_batch_size), epochs=3, verbose=0)
    alone = models.run_of(one, history)
    alone["evaluation"] = one.evaluate(models.batched(data, 5), verbose=0, return_dict=True)
    alone["prediction"] = one.predict(models.batched(data[0], 5), verbose=0)
    return {"distributed": distributed, "alone": alone, "statistics": _plain(placed.statistics["total"])}


def _plain(total):
    return {**total, "ages": {str(age): count for age, count in total["ages"].items()}}


def synchronous_with_randomness(cluster):
    """Trains synchronously a network with batch normalization and dropout, of batches of 4 rows."""
    models.in_double_precision()
    placed = models.strategy(cluster, "synchronous")
    with placed.scope():
        model = models.network()
    return models.run_of(model, model.fit(models.batched(oracle.regression_data(24), 4), epochs=2, verbose=0))


def mirrored_with_randomness():
    """Does the same with two replicas, on global batches of 8 rows."""
    models.in_double_precision()
    with tfdist_ext.MirroredStrategy(["CPU:0", "CPU:1"]).scope():
        model = models.network()
    return models.run_of(
        model, model.fit(models.batched(oracle.regression_data(24), 8), epochs=2, verbose=0, shuffle=False)
    )


class PatientRule(DeadlineRule):
    """Applies nothing while a worker computes.

    A push's age counts from its dispatch; a worker that begins late would read variables that are newer than that.
    """

    def next_apply(self, state):
        return [] if state.with_status(Status.IN_FLIGHT) else super().next_apply(state)


@dataclasses.dataclass(frozen=True)
class PatientStaleness(BoundedStaleness):
    """A bound under which the order of events is known."""

    def rule(self, num_workers, too_few_workers):
        return PatientRule(self.max_staleness)


def delayed_by_one(cluster, damping=None, compensation=None, steps=8):
    """Trains w with gradients that are one step old, in an order that is known; returns w after each step."""
    models.in_double_precision()
    strength = (
        {} if compensation is None else {"delay_compensation": tfdist_ext.DelayCompensation(compensation)}
    )
    half = {} if damping is None else {"damping": lambda staleness: 1.0 if staleness == 0 else damping}
    placed = models.strategy(cluster, PatientStaleness(1, **half), **strength)
    with placed.scope():
        model = models.weight_only(learning_rate=0.5)
    ones = np.ones((steps, 1))
    weights = models.Weights()
    model.fit(models.batched((ones, ones), 1), verbose=0, callbacks=[weights])
    return {"weights": weights.seen, "ages": _plain(placed.statistics["total"])["ages"]}


def rows_applied(cluster, policy, lengths, requeue=False, batch_size=1, epochs=1):
    """Returns how often each row was applied, when worker i reads `lengths[i]` rows."""
    models.in_single_precision()
    total = sum(lengths)
    starts = [sum(lengths[:i]) for i in range(len(lengths))]
    placed = models.strategy(cluster, policy, requeue_dropped=requeue)
    with placed.scope():
        model = models.row_counter(total)

    def rows_of(context):
        mine = context.input_pipeline_id
        rows = models.numbered_rows(total, 1).unbatch()
        return rows.skip(starts[mine]).take(lengths[mine]).batch(batch_size)

    history = model.fit(placed.distribute_datasets_from_function(rows_of), epochs=epochs, verbose=0)
    return {
        "counts": model.get_weights()[0].ravel(),
        "iterations": int(model.optimizer.iterations.numpy()),
        "statistics": _plain(placed.statistics["total"]),
        "epochs": len(history.history["loss"]),
    }


class _CountsCalls(keras.metrics.Metric):
    """A metric of the user's own, after which a step is tried."""

    def __init__(self):
        super().__init__(name="calls")
        self.calls = self.add_variable((), "zeros")

    def update_state(self, y_true, y_pred, sample_weight=None):
        self.calls.assign_add(1.0)

    def result(self):
        return self.calls.value


def sums_of_every_kind(cluster, rows=12):
    """Returns how often each row was applied beside a slow worker, where losses are sums in different company."""
    counts = {}
    for name in ("alone", "beside a metric of one's own", "in half precision on the way", "in a loop"):
        models.in_single_precision()
        dtype = "bfloat16" if name.startswith("in half") else None
        placed = models.strategy(cluster, "merged 1", transfer_dtype=dtype)
        with placed.scope():
            model = models.row_counter(rows)
            if "metric" in name:
                model.compile(model.optimizer, model.loss, metrics=[_CountsCalls()])

        def rows_of(context):
            mine = context.input_pipeline_id
            data = models.numbered_rows(rows, 1).unbatch().shard(cluster[0], mine).batch(1)
            return data.apply(tf_data_testing.sleep(100_000)) if mine else data

        data = placed.distribute_datasets_from_function(rows_of)
        if name == "in a loop":
            _add_up(placed, model, data, rows)
        else:
            model.fit(data, verbose=0)
        counts[name] = model.get_weights()[0].ravel().tolist()
    return counts


def _add_up(placed, model, data, num_steps):
    def step(iterator):
        x, _ = next(iterator)
        with tf.GradientTape() as tape:
            loss = -tf.reduce_sum(model(x, training=True))
        model.optimizer.apply(tape.gradient(loss, model.trainable_variables), model.trainable_variables)

    coordinator = tfdist_ext.ClusterCoordinator(placed)
    iterator = iter(coordinator.create_per_worker_dataset(data))
    for _ in range(num_steps):
        coordinator.schedule(step, args=(iterator,))
    coordinator.join()


def batches_of_a_fixed_size(cluster, policy, push_every_steps):
    """Returns how often each of 24 rows was applied in two epochs, where a trace knows how many rows a batch has."""
    models.in_single_precision()
    placed = models.strategy(cluster, policy, push_every_steps=push_every_steps)
    with placed.scope():
        model = models.row_counter(24)
    model.fit(models.numbered_rows(24, 1).unbatch().batch(2, drop_remainder=True), epochs=2, verbose=0)
    return model.get_weights()[0].ravel().tolist()


def with_a_slow_worker(cluster, policy, steps, slow_seconds=0.02, after_computed=0, after_applied=0):
    """Trains with a slow last worker; returns events, counts and iterations.

    That worker is blocked until the others have computed `after_computed` pushes and `after_applied` are applied.
    Its delay per batch only gives the others the opportunity to exceed a bound.
    """
    models.in_single_precision()
    number = cluster[0]
    placed = models.strategy(cluster, policy, requeue_dropped=False)
    with placed.scope():
        model = models.row_counter(number * steps)

    def rows_of(context):
        mine = context.input_pipeline_id
        rows = models.numbered_rows(number * steps, 1).unbatch().shard(number, mine).batch(1)
        is_slow = mine == number - 1 and slow_seconds > 0.0
        return rows.apply(tf_data_testing.sleep(round(slow_seconds * 1e6))) if is_slow else rows

    dropped, applied, computed = [], [], []
    progress, run = threading.Condition(), PushJob.run

    def is_released():
        return len(computed) >= after_computed and sum(map(len, applied)) >= after_applied

    def run_when_released(job, worker):
        if worker.index == number - 1:
            with progress:
                assert progress.wait_for(is_released, 50), f"the others stalled: {computed=}, {applied=}"
        run(job, worker)

    def listen(name, fields):
        if name == "push_dropped":
            dropped.append({key: fields[key] for key in ("worker", "base_version", "version", "reason")})
        if name == "step_applied":
            applied.append([[one.worker, one.staleness, one.place] for one in fields["pushes"]])
        if name == "push_computed":
            computed.append(fields["task"])
        with progress:
            progress.notify_all()

    listener = tfdist_ext.events.subscribe(listen)
    try:
        with mock.patch.object(PushJob, "run", run_when_released):
            model.fit(placed.distribute_datasets_from_function(rows_of), verbose=0)
    finally:
        tfdist_ext.events.unsubscribe(listener)
    return {
        "dropped": dropped, "applied": applied, "computed": computed,
        "iterations": int(model.optimizer.iterations.numpy()),
        "counts": model.get_weights()[0].ravel(), "statistics": _plain(placed.statistics["total"]),
        "workers": {str(i): _plain(w) for i, w in placed.statistics["workers"].items()},
    }  # fmt: skip


def scheduled_steps(cluster, steps=100, stock=False):
    """Runs a custom loop of scheduled steps with Adam and a learning-rate schedule."""
    models.in_single_precision()
    placed = models.strategy(cluster)
    schedule = keras.optimizers.schedules.PiecewiseConstantDecay([steps // 2], [0.01, 0.001])
    with placed.scope():
        model = models.network(lambda: keras.optimizers.Adam(schedule))
        optimizer = model.optimizer
        optimizer.build(model.trainable_variables)
    x, y = (array.astype("float32") for array in oracle.regression_data(32))

    def step(iterator):
        features, targets = next(iterator)
        with tf.GradientTape() as tape:
            loss = tf.reduce_mean(tf.square(model(features, training=True) - targets))
        optimizer.apply_gradients(
            zip(tape.gradient(loss, model.trainable_variables), model.trainable_variables, strict=True)
        )
        return loss

    def data():
        return tf.data.Dataset.from_tensor_slices((x, y)).batch(4).repeat()

    if stock:
        coordinator = tf.distribute.coordinator.ClusterCoordinator(placed)
        iterator = iter(coordinator.create_per_worker_dataset(data))
        one = tf.function(lambda it: placed.run(step, args=(it,)))
    else:
        coordinator = tfdist_ext.ClusterCoordinator(placed)
        iterator, one = iter(coordinator.create_per_worker_dataset(data)), step
    values = [coordinator.schedule(one, args=(iterator,)) for _ in range(steps)]
    coordinator.join()
    losses = [float(np.asarray(value)) for value in coordinator.fetch(values)]
    return {
        "iterations": int(optimizer.iterations.numpy()), "rate": float(optimizer.learning_rate.numpy()),
        "losses": losses, "done": bool(coordinator.done()),
    }  # fmt: skip


def downpour(cluster, optimizer="SGD", warm_start_steps=0):
    """Trains w on copies that go on by themselves; returns w after each update, and the pushes in their order."""
    models.in_double_precision()
    placed = models.strategy(
        cluster, PatientStaleness(6, late="wait"), fetch_every_steps=4, push_every_steps=2, local_steps=True,
        warm_start_steps=warm_start_steps,
    )  # fmt: skip
    optimizers = {
        "SGD": lambda: keras.optimizers.SGD(0.5),
        # Keras keeps these numbers in single precision, which holds them exactly.
        "Adagrad": lambda: keras.optimizers.Adagrad(0.5, initial_accumulator_value=2**-3, epsilon=2**-20),
    }
    with placed.scope():
        model = models.weight_only(learning_rate=0.5)
        model.compile(optimizers[optimizer](), models.half_square)
    pushes = []

    def note(name, fields):
        if name == "step_applied":
            pushes.extend(
                (one.push_id, one.worker, one.base_version, [tuple(batch) for batch in one.batches])
                for one in fields["pushes"]
            )

    weights, listener = models.Weights(), events.subscribe(note)
    try:
        model.fit(models.batched((DOWNPOUR_ROWS, DOWNPOUR_ROWS), 1), verbose=0, callbacks=[weights])
    finally:
        events.unsubscribe(listener)
    return {"weights": weights.seen, "pushes": pushes}


# Their squares, and what steps of 1/2 make of them, are exact in binary.
DOWNPOUR_ROWS = np.array([1.0, 0.5, 0.5, 0.5, 1.0, 0.5, 0.5, 1.0, 0.5, 0.5, 0.5, 0.5, 1.0, 0.5, 0.5, 0.5])[
    :, None
]


def two_batches_a_push(cluster):
    """Trains w with pushes of two batches; each push starts from fresh variables."""
    models.in_double_precision()
    placed = models.strategy(cluster, BoundedStaleness(0), push_every_steps=2)
    with placed.scope():
        model = models.weight_only(learning_rate=0.25)
    x = np.arange(1.0, 9.0)[:, None] / 8
    weights = models.Weights()
    model.fit(models.batched((x, x), 1), verbose=0, callbacks=[weights])
    return {"weights": weights.seen, "iterations": int(model.optimizer.iterations.numpy())}


def cached_for_three_steps(cluster):
    """Trains while workers compute three batches on one copy of the variables."""
    models.in_double_precision()
    placed = models.strategy(cluster, BoundedStaleness(8, late="wait"), fetch_every_steps=3)
    with placed.scope():
        model = models.network(randomness=False)
    plan_bytes = 8 * sum(int(np.prod(w.shape)) for w in model.get_weights())
    model.fit(models.batched(oracle.regression_data(24), 1), verbose=0)
    return {
        "statistics": _plain(placed.statistics["total"]), "model_bytes": plan_bytes,
        "iterations": int(model.optimizer.iterations.numpy()),
    }  # fmt: skip


def large_kernel(cluster, compensates=False, **arguments):
    """Trains a kernel of 320 kB on 12 batches; returns how often the model was pulled, and the losses."""
    models.in_double_precision()
    compensation = tfdist_ext.DelayCompensation() if compensates else None
    policy = BoundedStaleness(8, late="wait")
    placed = models.strategy(cluster, policy, delay_compensation=compensation, **arguments)
    with placed.scope():
        model = models.network(lambda: keras.optimizers.SGD(0.01), randomness=False, features=5000)
    x = np.random.default_rng(0).normal(size=(24, 5000))
    history = model.fit(models.batched((x, x[:, :1]), 2), epochs=3, verbose=0)
    num_bytes = sum(weight.nbytes for weight in model.get_weights())
    pulled = placed.statistics["total"]["bytes_pulled"] / num_bytes / 3
    return {"pulled": pulled, "losses": history.history["loss"]}


def in_half_the_bytes(cluster, transfer_dtype):
    """Trains with variables and gradients that travel shortened."""
    models.in_single_precision()
    placed = models.strategy(cluster, BoundedStaleness(0), transfer_dtype=transfer_dtype)
    with placed.scope():
        model = models.network(lambda: keras.optimizers.SGD(0.1), randomness=False)
    x, y = (array.astype("float32") for array in oracle.regression_data(24))
    model.fit(models.batched((x, y), 4), epochs=2, verbose=0)
    return {**models.run_of(model), "statistics": _plain(placed.statistics["total"])}


def fit_twice_with_steps(cluster):
    """Uses steps_per_epoch on endless data, EarlyStopping-like ends, and steps_per_execution."""
    models.in_single_precision()
    placed = models.strategy(cluster, Synchronous())
    with placed.scope():
        model = models.network(randomness=False)
    x, y = (array.astype("float32") for array in oracle.regression_data(24))
    history = model.fit(models.batched((x, y), 4).repeat(), steps_per_epoch=5, epochs=2, verbose=0)
    after_steps = int(model.optimizer.iterations.numpy())

    class StopAtThird(keras.callbacks.Callback):
        def on_train_batch_end(self, batch, logs=None):
            self.model.stop_training = batch == 2

    gc.disable()  # The collector would also close the epoch.
    try:
        model.fit(models.batched((x, y), 2), epochs=3, verbose=0, callbacks=[StopAtThird()])
        assert not model.train_function._driver._is_open
    finally:
        gc.enable()
    after_stop = int(model.optimizer.iterations.numpy())
    with placed.scope():
        model.compile(model.optimizer, "mse", steps_per_execution=4)
    model.fit(models.batched((x, y), 2), epochs=1, verbose=0)
    after_execution = int(model.optimizer.iterations.numpy())
    model.fit(models.batched((x, y), 2).repeat(), steps_per_epoch=5, verbose=0)
    return {
        "epochs": len(history.history["loss"]), "after_steps": after_steps, "after_stop": after_stop,
        "after_execution": after_execution, "after_whole_executions": int(model.optimizer.iterations.numpy()),
    }  # fmt: skip
