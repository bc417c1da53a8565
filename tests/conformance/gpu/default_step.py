"""Programs of test_default_step.py. They run in processes that have GPUs."""

import collections
import contextlib
import logging
import os
import time

import keras
import numpy as np
import tensorflow as tf

import tfdist_ext
from tests.support.gpu_emulator import traffic
from tfdist_ext._src.base import compat
from tfdist_ext._src.sharding import sparse_gradients

layers, optimizers = keras.layers, keras.optimizers


def new_strategy(**options):
    keras.backend.clear_session()
    if "TF_CONFIG" in os.environ:
        return tfdist_ext.MultiWorkerMirroredStrategy(**options)
    return tfdist_ext.MirroredStrategy(match_single_device=options.get("match_single_device", True))


@contextlib.contextmanager
def logged_warnings():
    found = []

    def note(record):
        found.extend([record.getMessage()] if record.levelno >= logging.WARNING else [])
        return True

    logging.getLogger("absl").addFilter(note)
    try:
        yield found
    finally:
        logging.getLogger("absl").removeFilter(note)


@contextlib.contextmanager
def in_dtype(policy):
    floatx = "float64" if policy == "float64" else "float32"
    keras.config.set_floatx(floatx)
    keras.config.set_dtype_policy(policy)
    try:
        yield floatx
    finally:
        keras.config.set_floatx("float32")
        keras.config.set_dtype_policy("float32")


class RowCounter(optimizers.SGD):
    """Divides by the number of rows of a sparse gradient, which padding would change."""

    def update_step(self, gradient, variable, learning_rate):
        if isinstance(gradient, tf.IndexedSlices):
            learning_rate /= tf.cast(tf.size(tf.unique(gradient.indices)[0]), learning_rate.dtype)
        super().update_step(gradient, variable, learning_rate)


OPTIMIZERS = {
    "sgd": lambda: optimizers.SGD(0.1),
    "momentum": lambda: optimizers.SGD(0.1, momentum=0.9, nesterov=True),
    "adam": lambda: optimizers.Adam(0.01),
    "adamw": lambda: optimizers.AdamW(0.01, weight_decay=0.1, global_clipnorm=0.1, use_ema=True),
    "adagrad": lambda: optimizers.Adagrad(0.1, clipnorm=0.1),
    "accumulating": lambda: optimizers.RMSprop(0.01, gradient_accumulation_steps=2),
    "scaled": lambda: optimizers.LossScaleOptimizer(optimizers.Adam(0.01), dynamic_growth_steps=2),
    "row_wise": lambda: tfdist_ext.optimizers.RowWiseAdagrad(0.1),
    "lamb": lambda: optimizers.Lamb(0.01),
    "custom": lambda: RowCounter(0.1),
}


def train_tables(
    optimizer,
    *,
    on_one_cpu=False,
    keeps_repeats=False,
    lazy=False,
    policy="float64",
    options=None,
    **compile_options,
):
    """Trains two tables with popular IDs on batches of 12, the last of which leaves replicas without an example."""
    if on_one_cpu:
        strategy = tf.distribute.get_strategy() if keeps_repeats else tfdist_ext.MirroredStrategy(["CPU:0"])
    else:
        strategy = new_strategy(match_single_device=keeps_repeats, **(options or {}))
    table = layers.Embedding if keeps_repeats else tfdist_ext.layers.ShardedEmbedding
    rng = np.random.default_rng(0)
    with contextlib.ExitStack() as stack:
        floatx, warnings = stack.enter_context(in_dtype(policy)), stack.enter_context(logged_warnings())
        if on_one_cpu:
            stack.enter_context(tf.device("CPU:0"))
            compile_options["jit_compile"] = False
        with strategy.scope():
            ids = keras.Input((6,), dtype="int64")
            tables = table(5, 4), table(2000, 3, **({"lazy": True} if lazy else {}))
            rows = layers.Concatenate()([tables[0](ids % 5), tables[1](ids)])
            model = keras.Model(ids, layers.Dense(1)(layers.Dense(8, "tanh")(layers.Flatten()(rows))))
            model.compile(OPTIMIZERS[optimizer](), "mse", metrics=["mae"], **compile_options)
        for one in tables if on_one_cpu and not keeps_repeats else ():
            sparse_gradients.mark_summed(one.embeddings)  # As on several replicas.
        model.set_weights([rng.normal(size=weight.shape) / 3 for weight in model.weights])
        # The last row must stay as it is, although XLA reads it in place of the padding.
        x, y = rng.zipf(1.5, (49, 6)) % 1999, rng.normal(size=(49, 1)).astype(floatx)
        step = traffic.OfStep(2 if compile_options.get("steps_per_execution") else 1)
        dataset = tf.data.Dataset.from_tensor_slices((x, y)).batch(12)
        history = model.fit(dataset, epochs=2, shuffle=False, verbose=0, callbacks=[step]).history
    variables = [variable.value for variable in (*model.weights, *model.optimizer.variables)]
    # Summed IDs, lazy tables and rounded transfers are announced.
    expected = ["cluster secret", *([] if keeps_repeats else ["will differ from one process"])]
    return {
        "state": [[copy.numpy() for copy in strategy.experimental_local_results(v)] for v in variables],
        "history": history,
        "warnings": [warning for warning in warnings if not any(text in warning for text in expected)],
        **counts(step.events),
    }


def counts(events):
    return {
        "kernels": sum(traffic.is_kernel(event) and not traffic.is_xla(event) for event in events),
        "programs": sum(map(traffic.is_xla, events)),
        "python": sum(map(traffic.is_python, events)),
        "packs": [event.bytes for event in events if event.kind == "nccl" and event.device == "GPU:0"],
        "largest_to_host": max((event.bytes for event in events if event.kind == "to host"), default=0),
        "ops": dict(collections.Counter(event.op for event in events if traffic.is_kernel(event))),
    }


def _deep_step(make_layers, match_single_device=True, **compile_options):
    with new_strategy(match_single_device=match_single_device).scope():
        model = keras.Sequential([keras.Input((1024,)), *make_layers(), layers.Dense(1)])
        model.compile("adam", "mse", **compile_options)
    x, step = np.random.default_rng(0).random((24, 1024), "float32"), traffic.OfStep(1)
    dataset = tf.data.Dataset.from_tensor_slices((x, x[:, :1])).batch(8)
    model.fit(dataset, shuffle=False, verbose=0, callbacks=[step])
    return model, step.events


def default_step(depth):
    def block():
        return [layers.Dense(1024, "tanh"), layers.BatchNormalization(), layers.Dropout(0.1)]

    # Global statistics would divide the step at each layer; `benchmarks.gpu_counts` counts those programs.
    model, events = _deep_step(
        lambda: [layer for _ in range(depth) for layer in block()], match_single_device=False
    )
    return {"jit_compile": model.jit_compile, **counts(events)}


def overlapping_step():
    """Holds up backpropagation ahead of the first layer until an all-reduce has started; returns those that have."""
    seen, steps = [], []

    def wait_for_an_all_reduce(gradient):
        deadline = time.monotonic() + 120
        while steps and not seen and time.monotonic() < deadline:
            seen.extend(event.bytes for event in traffic.take(keep_logging=True) if event.kind == "nccl")
            time.sleep(0.01)
        return gradient

    class AfterTheFirstStep(keras.callbacks.Callback):
        def on_train_batch_begin(self, batch, logs=None):
            traffic.take(keep_logging=True)
            steps.extend(range(batch))

    @tfdist_ext.batch.reduction("mean")
    class Model(keras.Sequential):
        pass

    @tf.custom_gradient
    def gate(x):
        def backward(dy):
            if compat.local_replica(tf.distribute.get_replica_context()):
                return dy
            return tf.ensure_shape(tf.numpy_function(wait_for_an_all_reduce, [dy], dy.dtype, False), dy.shape)

        return tf.identity(x), backward

    with new_strategy().scope():
        wide = [layers.Dense(1024, "tanh") for _ in range(3)]
        model = Model([keras.Input((8,)), wide[0], layers.Lambda(gate), *wide[1:], layers.Dense(1)])
        model.compile("adam", "mse", jit_compile=False)
    x = np.ones((15, 8), "float32")
    dataset = tf.data.Dataset.from_tensor_slices((x, x[:, :1])).batch(8)
    with traffic.recording():
        model.fit(dataset, shuffle=False, verbose=0, callbacks=[AfterTheFirstStep()])
    return seen


def order_of_products():
    _, events = _deep_step(
        lambda: [layers.Dense(1024, "tanh", name=f"wide{i}") for i in range(4)], jit_compile=False
    )
    nodes = [event.node for event in events if event.op == "MatMul" and event.device == "GPU:0"]
    return {
        "backward": [node for node in nodes if "gradient_tape" in node and "wide" in node],
        **counts(events),
    }


def with_a_frozen_model_from_outside():
    """Returns the weights after training on the GPUs and on one CPU, and the warnings."""
    results, x = [], np.random.default_rng(0).normal(size=(16, 3))
    with in_dtype("float64"), logged_warnings() as warnings:
        for strategy in (new_strategy(), tf.distribute.get_strategy()):
            scale = tf.Variable(np.arange(3.0), trainable=False)

            class Scaled(layers.Layer):
                def call(self, inputs, scale=scale):
                    return inputs * scale

            with strategy.scope():
                model = keras.Sequential(
                    [keras.Input((3,)), Scaled(), layers.Dense(1, kernel_initializer="ones")]
                )
                model.compile("sgd", "mse")
            model.fit(tf.data.Dataset.from_tensor_slices((x, x[:, :1])).batch(8), shuffle=False, verbose=0)
            results.append(model.get_weights()[0])
    return {"weights": results, "warnings": warnings}


def with_an_id_out_of_range():
    """Returns the error of a compiled step, and the number of updates."""
    with new_strategy().scope():
        model = keras.Sequential([keras.Input((), dtype="int64"), tfdist_ext.layers.ShardedEmbedding(5, 1)])
        model.compile("sgd", "mse")
    dataset = tf.data.Dataset.from_tensor_slices((np.array([0, 1, 2, 3, 4, 0, 1, 7]), np.ones((8, 1))))
    try:
        model.fit(dataset.batch(4), shuffle=False, verbose=0)
    except tf.errors.InvalidArgumentError as error:
        return [model.jit_compile, error.message, int(model.optimizer.iterations)]


def on_one_device(device, steps_per_execution):
    """Returns the devices that run XLA programs, and the results without a strategy and with one."""
    x, results = np.random.default_rng(0).normal(size=(16, 3)), []
    dataset = tf.data.Dataset.from_tensor_slices((x, x[:, :1])).batch(4)
    for strategy in tf.distribute.get_strategy(), tfdist_ext.MirroredStrategy([device]):
        with strategy.scope():
            model = keras.Sequential([keras.Input((3,)), layers.Dense(1, kernel_initializer="ones")])
            model.compile("sgd", "mse", steps_per_execution=steps_per_execution)
        with traffic.recording() as events:
            model.fit(dataset, shuffle=False, verbose=0)
            results.append(model.evaluate(dataset, verbose=0) + model.predict(dataset, verbose=0).sum())
    return [sorted({event.device for event in events if event.op == "XlaLaunch"}), *map(float, results)]


def resolved_auto():
    def resolved(strategy, *more):
        with strategy.scope():
            model = keras.Sequential([keras.Input((1,), dtype="int64"), *more, layers.Dense(1)])
            model.compile("sgd", "mse")
        return model.jit_compile

    unsupported = resolved(tfdist_ext.MirroredStrategy(), layers.Hashing(4))
    return [resolved(tfdist_ext.MirroredStrategy()), unsupported, resolved(tf.distribute.MirroredStrategy())]


def growth_of_instances():
    """Returns the number of new instance keys that a step with five packs draws on each device."""
    model, _ = _deep_step(lambda: [layers.Dense(1024) for _ in range(4)])
    (table,) = model.distribute_strategy.extended._collective_keys._instance_key_table.values()
    return [(key - 100) / 3 for key in table.values()]


def drifted_replica():
    """Changes the last bit of the last local replica in the first epoch."""

    def drift(batch, logs):
        copy = model.weights[0].value.values[-1]
        copy.assign(np.nextafter(copy.numpy(), np.float32(np.inf)))

    with new_strategy().scope():
        model = keras.Sequential([keras.Input((3,)), layers.Dense(1)])
        model.compile("sgd", "mse", jit_compile=False)
    x = np.ones((8, 3), "float32")
    with logged_warnings() as warnings:
        callback = keras.callbacks.LambdaCallback(on_train_batch_end=drift)
        dataset = tf.data.Dataset.from_tensor_slices((x, x[:, :1])).batch(8)
        model.fit(dataset, shuffle=False, verbose=0, callbacks=[callback])
    return {"copies": [copy.numpy() for copy in model.weights[0].value.values], "warnings": warnings}
