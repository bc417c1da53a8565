"""A parameter server job that trains the cases named by its arguments, and prints what it observed for each.

With an argument `cpu=N`, worker N has no GPU.
"""

import json
import os
import signal
import sys
import threading
import time

TASK = json.loads(os.environ.get("TF_CONFIG", '{"task": null}'))["task"]
if TASK and TASK["type"] == "worker" and f"cpu={TASK['index']}" in sys.argv:
    os.environ["CUDA_VISIBLE_DEVICES"] = "-1"

import keras  # noqa: E402
import numpy as np  # noqa: E402
import tensorflow as tf  # noqa: E402
from keras import layers  # noqa: E402

import tfdist_ext  # noqa: E402
from tests.support.gpu_emulator import traffic  # noqa: E402
from tfdist_ext._src.base import compat  # noqa: E402
from tfdist_ext._src.cluster.servers import control  # noqa: E402
from tfdist_ext._src.parameter_server.engine.worker import Probe  # noqa: E402
from tfdist_ext._src.sharding import disk_table  # noqa: E402
from tfdist_ext.cluster import Task  # noqa: E402

BATCH, NUM_BATCHES, TOKEN = 8, 8, "traffic"
RANDOM = np.random.default_rng(0)
FLOATS = RANDOM.normal(size=(BATCH * NUM_BATCHES, 6)).astype("float32")
IDS = RANDOM.integers(0, 20, size=(len(FLOATS), 3))
TARGETS = FLOATS[:, :1] - FLOATS[:, 1:2]


def take_counts(_):
    events = traffic.take(keep_logging=True)
    products = [event.device for event in events if event.kind == "op" and "MatMul" in event.op]
    programs = [event.device for event in events if event.op.startswith(("XlaLaunch", "_XlaRun"))]
    counts = {
        "gpu_products": products.count("GPU:0"),
        "cpu_products": products.count("CPU:0"),
        "gpu_programs": programs.count("GPU:0"),
        "cpu_programs": programs.count("CPU:0"),
        "kernels": sum(map(traffic.is_kernel, events)),
        **{
            kind: sum(event.kind == kind and event.bytes > 0 for event in events)
            for kind in ("to device", "to host")
        },
    }
    return json.dumps(counts).encode()


def counts_of(task):
    with compat.own_executor(), tf.device(control.device_of(task)):
        return json.loads(
            tf.raw_ops.PyFunc(input=[tf.constant("")], token=TOKEN, Tout=[tf.string])[0].numpy()
        )


def counts_of_workers(strategy):
    return [counts_of(Task("worker", index)) for index in range(strategy.num_workers)]


class Hashing(layers.Layer):
    def call(self, texts):
        return tf.strings.to_hash_bucket_fast(texts, 20)


class Branching(layers.Layer):
    """Has a branch, and an assertion on a result of the model."""

    def call(self, values):
        tf.debugging.assert_less(values, 2.0)
        return tf.cond(tf.reduce_sum(values) > 0, lambda: tf.sin(values), lambda: values * values)


class Attention(layers.Layer):
    def build(self, shape):
        self.attention, self.supports_masking = layers.MultiHeadAttention(2, 3), True
        self.attention.build(shape, shape)

    def call(self, values):
        return self.attention(values, values)


class GatheredLoss(keras.losses.Loss):
    """Depends on all examples of a round."""

    def call(self, targets, predictions):
        return tf.square(targets - predictions + tf.reduce_mean(predictions))


def dense():
    return [layers.Dense(5, "tanh")]


def rows(table):
    return [table, layers.Flatten(), *dense()]


# For each model: its inputs, its layers before the last one, and its dtype policy.
MODELS = {
    "dense": (FLOATS, dense, "float32"),
    "normalized": (
        FLOATS,
        lambda: [*dense(), layers.BatchNormalization(), layers.Dropout(0.3, seed=1)],
        "float32",
    ),
    "float16": (FLOATS, dense, "mixed_float16"),
    "bfloat16": (FLOATS, dense, "mixed_bfloat16"),
    "convolution": (FLOATS[..., None], lambda: [layers.Conv1D(3, 2), layers.Flatten()], "float32"),
    "recurrent": (FLOATS[..., None], lambda: [layers.SimpleRNN(3)], "float32"),
    "branching": (FLOATS, lambda: [*dense(), Branching()], "float32"),
    "attention": (
        IDS * 900,
        lambda: [layers.Embedding(20_000, 4, mask_zero=True), Attention(), layers.GlobalAveragePooling1D()],
        "float32",
    ),
    "lstm": (FLOATS[..., None], lambda: [layers.LSTM(3)], "float32"),
    "small_table": (IDS, lambda: rows(layers.Embedding(20, 4)), "float32"),
    "sharded_table": (IDS * 900, lambda: rows(layers.Embedding(20_000, 4)), "float32"),
    "dynamic_table": (
        IDS * 10**9,
        lambda: rows(
            tfdist_ext.layers.DynamicEmbedding(
                64, 4, embeddings_initializer=keras.initializers.RandomUniform(seed=1)
            )
        ),
        "float32",
    ),
    "large_table": (IDS, lambda: rows(tfdist_ext.layers.ShardedEmbedding(2**20, 4)), "float32"),
    "large_dynamic_table": (
        IDS,
        lambda: rows(tfdist_ext.layers.DynamicEmbedding(2**16, 64)),
        "float32",
    ),
    "lookup": (
        IDS.astype(str),
        lambda: [layers.StringLookup(vocabulary=list(map(str, range(15)))), *rows(layers.Embedding(20, 4))],
        "float32",
    ),
    "hashing": (IDS.astype(str), lambda: [Hashing(), *rows(layers.Embedding(20, 4))], "float32"),
}


def build(name, loss="mse", **options):
    inputs, make_layers, policy = MODELS[name]
    keras.utils.set_random_seed(1)
    keras.config.set_dtype_policy(policy)
    first = keras.Input(inputs.shape[1:], dtype=tf.as_dtype(inputs.dtype).name)
    model = keras.Sequential([first, *make_layers(), layers.Dense(1, dtype="float32")])
    model.compile(keras.optimizers.SGD(0.05), loss, metrics=["mae"], **options)
    return model


def dataset(name, size=BATCH):
    return tf.data.Dataset.from_tensor_slices((MODELS[name][0], TARGETS)).batch(size)


def strategy_of(policy):
    partitioner = tf.distribute.experimental.partitioners.MinSizePartitioner(100_000, max_shards=2)
    return tfdist_ext.ParameterServerStrategy(variable_partitioner=partitioner, update_policy=policy)


def with_keras(name, *flags):
    """Compares `fit`, `evaluate` and `predict` with plain Keras. Flags select rounds, executions and XLA."""
    in_rounds = "rounds" in flags or "gathered" in flags
    strategy = strategy_of(tfdist_ext.Synchronous() if in_rounds else tfdist_ext.BoundedStaleness(0))
    jit_compile = "auto" if "no_xla" in flags else True
    loss = GatheredLoss() if "gathered" in flags else "mse"
    with strategy.scope():
        model = build(
            name, loss, jit_compile=jit_compile, steps_per_execution=4 if "executions" in flags else 1
        )
    plain = build(
        name, loss, jit_compile=model.jit_compile and name == "normalized"
    )  # XLA has other random numbers.
    model.set_weights(plain.get_weights())
    callbacks = [Killer(strategy)] if "kill" in flags else []
    seen = {"replicas": strategy.num_replicas_in_sync, "jit_compile": model.jit_compile}
    counts_of_workers(strategy)
    model.fit(dataset(name), epochs=2, shuffle=False, verbose=0, callbacks=callbacks)
    seen["fit"] = counts_of_workers(strategy)
    logs = model.evaluate(dataset(name), verbose=0)
    seen["evaluate"] = counts_of_workers(strategy)
    outputs = model.predict(dataset(name), verbose=0)
    seen["predict"], seen["server"] = counts_of_workers(strategy), counts_of(Task("ps", 0))
    plain.fit(
        dataset(name, BATCH * (strategy.num_workers if in_rounds else 1)), epochs=2, shuffle=False, verbose=0
    )
    expected = [*plain.evaluate(dataset(name), verbose=0), *plain.predict(dataset(name), verbose=0).ravel()]
    return {**seen, "error": float(np.abs(np.subtract([*logs, *outputs.ravel()], expected)).max())}


class Killer(keras.callbacks.Callback):
    """Kills a worker during the first epoch, and waits before the second until the chief has reconnected to it."""

    def __init__(self, strategy):
        super().__init__()
        self._threads, self._pid = strategy.worker_threads, control.ping(Task("worker", 1))["pid"]
        self._returned = threading.Event()
        tfdist_ext.events.subscribe(lambda name, fields: name == "worker_returned" and self._returned.set())

    def on_train_batch_begin(self, batch, logs=None):
        if self._pid:
            os.kill(self._pid, signal.SIGKILL)
            self._pid = None

    def on_epoch_begin(self, epoch, logs=None):
        deadline = time.monotonic() + 120
        while epoch and not self._returned.wait(0.1):
            assert time.monotonic() < deadline, "worker:1 has not returned"
            # A replacement that already listens is told from the killed worker only by a call.
            if not self._threads.is_busy(1):
                self._threads.submit(1, Probe())
        if epoch:
            counts_of(Task("worker", 1))


def with_coordinator(*flags):
    """Compares a custom loop with `fit` in plain Keras."""
    strategy = strategy_of(tfdist_ext.BoundedStaleness(0))
    plain = build("dense", jit_compile=False)
    with strategy.scope():
        model = build("dense")
    model.set_weights(plain.get_weights())

    @tf.function(jit_compile="xla" in flags)
    def on_replica(inputs, targets):
        with tf.GradientTape() as tape:
            loss = tf.reduce_mean(tf.square(model(inputs) - targets))
        model.optimizer.apply(tape.gradient(loss, model.trainable_variables), model.trainable_variables)
        return loss

    def step(iterator):
        return strategy.run(on_replica, next(iterator))

    coordinator = tfdist_ext.ClusterCoordinator(strategy)
    iterator = iter(
        coordinator.create_per_worker_dataset(strategy.experimental_distribute_dataset(dataset("dense")))
    )
    counts_of_workers(strategy)
    for _ in range(NUM_BATCHES):
        coordinator.schedule(step, args=(iterator,))
    coordinator.join()
    plain.fit(dataset("dense"), shuffle=False, verbose=0)
    errors = [np.abs(a - b).max() for a, b in zip(model.get_weights(), plain.get_weights(), strict=True)]
    return {"fit": counts_of_workers(strategy), "error": float(max(errors))}


def on_evaluator():
    strategy, seen = tfdist_ext.ParameterServerStrategy(), {}
    for name in ("dense", "large_table", "large_dynamic_table"):
        with strategy.scope():
            model = build(name, jit_compile=name == "dense" or "auto")
        take_counts(None)
        model.evaluate(dataset(name), verbose=0)
        is_on_disk = any(disk_table.on_disk(weight) is not None for weight in model.weights)
        seen[name] = {**json.loads(take_counts(None)), "is_on_disk": is_on_disk}
    return seen


def report(case, seen):
    print("RESULT", json.dumps({case: seen}), flush=True)


def main():
    compat.register_python_function(TOKEN, take_counts)
    if TASK["type"] == "evaluator":
        return report("evaluator", on_evaluator())
    strategy_of(None)
    report("chief", {"gpus": len(tf.config.get_visible_devices("GPU"))})
    for case in (argument for argument in sys.argv[1:] if "=" not in argument):
        name, *flags = case.split(",")
        try:
            report(case, with_coordinator(*flags) if name == "coordinator" else with_keras(name, *flags))
        except Exception as error:
            report(case, {"error": f"{error!r}: {error}"})


if __name__ == "__main__":
    main()
