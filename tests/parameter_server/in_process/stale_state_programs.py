"""Trains layers that assign variables on parameter servers, and with plain Keras."""

import contextlib
from unittest import mock

import keras
import numpy as np
import tensorflow as tf
from absl import logging
from keras import ops

import tfdist_ext
from tests.parameter_server.in_process import models
from tfdist_ext._src.parameter_server import drivers, keras_loop


class Stateful(keras.layers.Layer):
    """Calls `update(x, *variables)`. Its variables start at 1."""

    def __init__(self, update, shapes=((3,),), kind=None, always=False):
        super().__init__()
        self.update, self.always = update, always
        self.state = [self.add_weight(shape, "ones", dtype=kind, trainable=False) for shape in shapes]

    def call(self, x, training=False):
        if training or self.always:
            self.update(x, *self.state)
        return x


def mean(x):
    return ops.mean(x, axis=0)


def average(x, v):
    v.assign(0.9 * v + 0.1 * mean(x))


def ids_of(x):
    return tf.argmax(x, axis=1, output_type=tf.int32)


def cumulative(x, v, n):
    n.assign_add(ops.cast(ops.shape(x)[0], n.dtype))
    v.assign_add(ops.sum(x - v, axis=0) / n)


def codebook(x, codes, sums, sizes):
    # The offsets keep the choice of a code independent of staleness.
    distances = 1e-12 * ops.matmul(x, codes) + x
    chosen = tf.one_hot(tf.argmin(distances, axis=1), 3, dtype=x.dtype)
    sizes.assign(0.8 * sizes + 0.2 * ops.sum(chosen, axis=0))
    sums.assign(0.8 * sums + 0.2 * tf.matmul(x, chosen, transpose_a=True))
    codes.assign(sums / ((sizes + 1e-5) / (ops.sum(sizes) + 3e-5) * ops.sum(sizes)))


def branch(x, v, n):
    batch = mean(x)
    v.assign(tf.cond(n > 1, lambda: 0.9 * v + 0.1 * batch, lambda: batch))
    n.assign_add(1)


def count_in_branch(x, v):
    v.assign(tf.cond(x[0, 0] > 5, lambda: v + ops.sum(x, axis=0), lambda: v.value))


def count_in_loop(x, v):
    v.assign(tf.while_loop(lambda i, _: i < tf.shape(x)[0], lambda i, t: (i + 1, t + x[i]), (0, v + 0))[1])


def count_by_gather(x, v):
    ids, _, counts = tf.unique_with_counts(ids_of(x))
    v.assign(tf.tensor_scatter_nd_update(v, tf.expand_dims(ids, 1), tf.gather(v, ids) + counts))


def twice(layer):
    return lambda x: layer(x) + layer(2 * x)


def masked(layer):
    return lambda x: layer(x, mask=x[:, 0] > 4.5)


BatchNorm = keras.layers.BatchNormalization
LAYERS = {
    "normalization": lambda: [BatchNorm(momentum=m) for m in (0.0, 0.1, 0.9, 0.99, 1.0)],
    "variants": lambda: [BatchNorm(momentum=0.5, renorm=True), twice(BatchNorm()), masked(BatchNorm())],
    "mixed precision": lambda: [BatchNorm(momentum=0.9, dtype="mixed_bfloat16")],
    "averages": lambda: [
        Stateful(average),
        Stateful(lambda x, v: v.assign_sub((v - mean(x)) * 0.1)),
        Stateful(lambda x, v: v.assign_add(ops.stop_gradient(0.1 * mean(x - v)))),
        Stateful(lambda x, v, m: v.assign_sub((v - mean(x)) * (m / 8)), [(3,), ()]),
        Stateful(lambda x, v: v.assign(mean(x))),
    ],
    "nonlinear": lambda: [
        Stateful(lambda x, v: v.assign_add((mean(x) - v) * ops.sigmoid(x[0] - 7))),
        Stateful(lambda x, v: v.assign(ops.where(x[0] > 5, 0.9 * v + 0.1 * mean(x), v))),
        Stateful(lambda x, v: v.assign(ops.minimum(v, ops.min(-x, axis=0)))),
        Stateful(lambda x, v: v.assign((v + ops.shape(x)[0]) % 7), kind="int32"),
        Stateful(lambda x, v: v.assign(ops.logical_and(v, x[0] < 7)), kind="bool"),
        Stateful(codebook, [(3, 3), (3, 3), (3,)]),
        Stateful(branch, [(3,), ()]),
    ],
    "accumulated": lambda: [
        Stateful(lambda x, v: v.assign(ops.maximum(v, ops.max(x, axis=0)))),
        Stateful(lambda x, v: v.assign(ops.maximum(v, ops.cast(9 * ops.max(x), "int32"))), kind="int32"),
        Stateful(cumulative, [(3,), ()]),
    ],
    "sums": lambda: [
        Stateful(lambda x, v: v.assign_add(ops.sum(x, axis=0))),
        Stateful(lambda x, v: v.assign_add(ops.shape(x)[0]), kind="int32"),
    ],
    "counters": lambda: [
        Stateful(lambda x, v: v.assign_add(1)),
        Stateful(lambda x, v: v.assign(tf.tensor_scatter_nd_add(v, ids_of(x)[:, None], x[:, 0]))),
        Stateful(count_in_branch),
        Stateful(count_in_loop),
    ],
    "dynamic shapes": lambda: [
        Stateful(count_by_gather, kind="int32"),
        Stateful(lambda x, v: v.assign(0.9 * v + 0.1 * tf.math.bincount(ids_of(x), x[:, 0], minlength=3))),
    ],
    "evaluated": lambda: [
        Stateful(average, always=True),
        Stateful(lambda x, v: v.assign_add(1), always=True),
    ],
    "undetermined": lambda: [Stateful(lambda x, v: v.assign_add(0.5 * mean(ops.clip(x - v, -99, 99))))],
    "serial": lambda: [
        keras.layers.SpectralNormalization(keras.layers.Dense(3)),
        Stateful(lambda x, v: tf.cond(x[0, 0] > 0, lambda: average(x, v), lambda: None)),
    ],
}


def _model(names, dtype, placed=None, **options):
    keras.config.set_floatx(dtype)
    keras.config.set_dtype_policy(dtype)
    keras.utils.set_random_seed(0)
    with contextlib.ExitStack() as stack:
        if placed is not None:  # Spreads the variables over the servers.
            stack.enter_context(mock.patch.object(placed.extended.placer, "_full_bytes", 1))
            stack.enter_context(placed.scope())
        x = keras.Input((3,))
        outputs = [layer(x) for name in names for layer in LAYERS[name]()]
        model = keras.Model(x, keras.layers.Dense(1)(keras.layers.Add()([x, *outputs])))
        model.compile(keras.optimizers.SGD(0.0), "mse", **options)
    return model


def _data(count, dtype, size=4, is_static=False):
    x = np.random.default_rng(0).normal(5, 1, (4 * count, 3)).astype(dtype)
    return tf.data.Dataset.from_tensor_slices((x, x[:, :1])).batch(size, drop_remainder=is_static)


def _state(model):
    return [np.asarray(variable.numpy(), "float64") for variable in model.non_trainable_variables]


def _plain(names, dtype, data):
    model = _model(names, dtype)
    model.fit(data, shuffle=False, verbose=0)
    return _state(model)


def scripted(cluster, names, dtype="float64", is_static=False, jit_compile=False, way="alone", size=1):
    """Computes 64 batches on the first version, then applies them in groups of `size`.

    Returns:
        The state, that of plain Keras, and the warnings.
    """
    policy = {"merged": "merged 4", "round": tfdist_ext.Synchronous(max_staleness=64)}.get(
        way, "asynchronous"
    )
    placed = models.strategy(cluster, policy, push_every_steps=size if way == "joined" else 1)
    model, data = _model(names, dtype, placed, jit_compile=jit_compile), _data(64, dtype, 4, is_static)
    keras_loop.build(model, placed, None, data.element_spec)
    with mock.patch.object(logging, "warning") as warning:
        program = drivers.train_program(
            model, placed, placed.update_policy, data.element_spec, lambda: next(iter(data))
        )
        program.trace(fed_by_chief=False)
        program.trace(fed_by_chief=True)
    cached, index = program.fetch() if program.fetch else [], tf.constant(0, tf.int64)
    pushes = [program.divide(program.compute_batch(batch, cached, index, []))[1] for batch in data]
    assert way != "merged" or program.layout.can_merge
    for start in range(0, 64, size):
        group = pushes[start : start + size]
        while way != "round" and len(group) > 1:
            combine = program.join if way == "joined" else program.merge(is_on_ps=False)
            group[:2] = [combine(*group[0], *group[1])]
        program.apply_function(len(group), start == 0, False)(tf.constant(1.0), group)
    expected = _plain(names, dtype, data if way == "joined" else _data(64, dtype, 4 * size))
    return _state(model), expected, [call.args[0] % call.args[1:] for call in warning.call_args_list]


def fitted(cluster, names, policy, steps_per_execution=1, **arguments):
    """Returns the state after `fit` on equal batches, whose order does not matter, and that of plain Keras."""
    placed = models.strategy(cluster, policy, **arguments)
    model = _model(names, "float64", placed, steps_per_execution=steps_per_execution)
    data = _data(1, "float64")
    model.fit(data.repeat(24), shuffle=False, verbose=0)
    count = 24 if placed.push_every_steps > 1 else int(model.optimizer.iterations)
    return _state(model), _plain(names, "float64", data.repeat(count))


def evaluated(cluster):
    """Returns the state after `evaluate`, and that of plain Keras."""
    both = [_model(["evaluated"], "float64", placed) for placed in (models.strategy(cluster), None)]
    for model in both:
        model.evaluate(_data(16, "float64"), verbose=0)
    return list(map(_state, both))


def scheduled(cluster):
    """Returns a teacher's weight after a custom loop has moved it halfway from 0 to 1 twelve times."""
    models.in_single_precision()
    placed = models.strategy(cluster, "clock 0, in order")
    with placed.scope():
        student, teacher = (
            keras.Variable(np.ones((300, 300), "float32")),
            keras.Variable(np.zeros((300, 300), "float32"), trainable=False),
        )
        optimizer = keras.optimizers.SGD(0.0)
        optimizer.build([student])

    def step(iterator):
        with tf.GradientTape() as tape:
            loss = ops.mean(next(iterator)[0]) * ops.mean(student)
        teacher.assign_sub(0.5 * (teacher - student))
        optimizer.apply(tape.gradient(loss, [student]), [student])
        return loss

    coordinator = tfdist_ext.ClusterCoordinator(placed)
    iterator = iter(coordinator.create_per_worker_dataset(_data(4, "float32").repeat()))
    for _ in range(12):
        coordinator.schedule(step, (iterator,))
    coordinator.join()
    return teacher.numpy()


def written_directly(cluster):
    """Returns the warnings of a custom loop whose moving average and counter are plain variables."""
    placed = models.strategy(cluster, "asynchronous")
    with placed.scope():
        average, total = (tf.Variable(0.0, trainable=False, name=name) for name in ("average", "total"))

    def step(iterator):
        mean = tf.reduce_mean(next(iterator)[0])
        average.assign_sub(0.5 * (average - mean))
        total.assign_add(mean)
        return mean

    coordinator = tfdist_ext.ClusterCoordinator(placed)
    iterator = iter(coordinator.create_per_worker_dataset(_data(4, "float32").repeat()))
    with mock.patch.object(logging, "warning") as warning:
        coordinator.schedule(step, (iterator,))
        coordinator.join()
    return [call.args[0] % call.args[1:] for call in warning.call_args_list]
