"""The check of custom loops stops none of these programs, and they equal one device."""

import keras
import numpy as np
import pytest
import tensorflow as tf
from keras import layers

import tfdist_ext
from tests.synchronous.mirrored import oracle

pytestmark = [pytest.mark.usefixtures("float64"), pytest.mark.full]
# A replica's 4 examples equal the width and the length, so shapes do not tell which axis is the batch.
BATCH_SIZE, WIDTH = 8, 4


def network(outputs=1):
    return keras.Sequential([keras.Input((WIDTH,)), layers.Dense(WIDTH, "tanh"), layers.Dense(outputs)])


def optimizer_of(model, kind=keras.optimizers.Adam, **arguments):
    optimizer = kind(0.01, **arguments)
    optimizer.build(model.trainable_weights)
    return optimizer


def minimize(optimizer, tape, loss, model):
    optimizer.apply(tape.gradient(loss, model.trainable_weights), model.trainable_weights)


def gan():
    maker, critic = network(WIDTH), network()
    optimizers, entropy = list(map(optimizer_of, (maker, critic))), keras.losses.BinaryCrossentropy(True)

    def step(x, noise, _):
        with tf.GradientTape() as first, tf.GradientTape() as second:
            made = maker(noise)
            real, fake, mixed = critic(x), critic(made), 0.5 * x + 0.5 * made
            with tf.GradientTape() as inner:
                inner.watch(mixed)
                scores = critic(mixed)
            slopes = tf.sqrt(tf.reduce_sum(tf.square(inner.gradient(scores, mixed)), 1))
            maker_loss = entropy(tf.ones_like(fake), fake)
            critic_loss = (entropy(tf.ones_like(real), real) + entropy(tf.zeros_like(fake), fake)) / 2
            critic_loss += 10 * tf.nn.compute_average_loss((slopes - 1) ** 2)
        gradients = first.gradient(maker_loss, maker.trainable_weights)
        minimize(optimizers[1], second, critic_loss, critic)
        optimizers[0].apply(gradients, maker.trainable_weights)

    return step, [maker, critic]


def masked_sequences():
    ids = keras.Input((WIDTH,), dtype="int32")
    states = layers.GRU(WIDTH, return_sequences=True)(layers.Embedding(6, WIDTH, mask_zero=True)(ids))
    states = layers.LayerNormalization()(states + layers.MultiHeadAttention(2, 2)(states, states))
    model = keras.Model(ids, layers.Dense(6)(states))
    optimizer, entropy = (
        optimizer_of(model, keras.optimizers.SGD),
        keras.losses.SparseCategoricalCrossentropy(True),
    )

    def step(_, __, ids):
        mask = tf.cast(ids > 0, tf.float64)
        with tf.GradientTape() as tape:
            logits = model(ids)
            losses = tf.nn.sparse_softmax_cross_entropy_with_logits(ids, logits)
            loss = tf.reduce_sum(losses * mask) / tfdist_ext.batch.global_sum(mask) + entropy(ids, logits)
            per_sequence = tf.reduce_sum(losses * mask, 1) / (1 + tf.reduce_sum(mask, 1))
            loss += tf.reduce_sum(per_sequence) / BATCH_SIZE
        minimize(optimizer, tape, loss, model)

    return step, [model]


def retrieval():
    model = keras.Sequential(
        [keras.Input((), dtype="int32"), layers.Embedding(6, WIDTH, embeddings_regularizer="l2")]
    )
    optimizer, entropy = (
        optimizer_of(model, keras.optimizers.Adagrad),
        keras.losses.SparseCategoricalCrossentropy(True),
    )

    def step(x, _, ids):
        with tf.GradientTape() as tape:
            users, items = model(ids[:, 0]), model(ids[:, 1])
            loss = tf.nn.compute_average_loss(tf.square(tf.einsum("bd,bd->b", users, items) - x[:, 0]))
            users, items = tfdist_ext.batch.gather((users, items))
            loss += entropy(tf.range(tf.shape(users)[0]), tf.matmul(users, items, transpose_b=True))
            loss += tf.nn.scale_regularization_loss(tf.add_n(model.losses))
        minimize(optimizer, tape, loss, model)

    return step, [model]


def micro_batches():
    model = network()
    optimizer = optimizer_of(model, global_clipnorm=0.1)

    def step(x, y, _):
        totals = [tf.zeros_like(one) for one in model.trainable_weights]
        for start in tf.range(0, tf.shape(x)[0], 2):
            with tf.GradientTape() as tape:
                loss = tf.reduce_sum(tf.square(model(x[start : start + 2]) - y[start : start + 2, :1]))
            gradients = tape.gradient(loss, model.trainable_weights)
            totals = tf.nest.map_structure(lambda total, one: total + one / BATCH_SIZE, totals, gradients)
        optimizer.apply(totals, model.trainable_weights)

    return step, [model]


def clipped_examples():
    model = network()
    optimizer = optimizer_of(model)

    def step(x, y, _):
        totals = [tf.zeros_like(one) for one in model.trainable_weights]
        for i in tf.range(tf.shape(x)[0]):
            with tf.GradientTape() as tape:
                loss = tf.reduce_mean(tf.square(model(x[i : i + 1]) - y[i, 0]))
            clipped, _ = tf.clip_by_global_norm(tape.gradient(loss, model.trainable_weights), 0.1)
            totals = tf.nest.map_structure(tf.add, totals, clipped)
        optimizer.apply([total / BATCH_SIZE for total in totals], model.trainable_weights)

    return step, [model]


def adversarial_examples():
    model = network()
    optimizer = keras.optimizers.LossScaleOptimizer(keras.optimizers.SGD(0.1), 4.0)
    optimizer.build(model.trainable_weights)

    def step(x, y, _):
        with tf.GradientTape() as tape:
            tape.watch(x)
            loss = tf.reduce_mean(tf.square(model(x) - y[:, :1]))
        x += 0.1 * tf.sign(tape.gradient(loss, x))
        with tf.GradientTape() as tape:
            loss = optimizer.scale_loss(keras.losses.Huber()(y[:, :1], model(x)))
        minimize(optimizer, tape, loss, model)

    return step, [model]


def mean_teacher():
    def images():
        stem = [keras.Input((WIDTH,)), layers.Reshape((WIDTH, 1)), layers.Conv1D(WIDTH, 1, use_bias=False)]
        normalizing = [layers.BatchNormalization(), layers.ReLU(), layers.GroupNormalization(2)]
        return keras.Sequential([*stem, *normalizing, layers.GlobalAveragePooling1D(), layers.Dense(WIDTH)])

    student, teacher = images(), images()
    optimizer = optimizer_of(student, keras.optimizers.SGD)
    norm, accuracy = keras.metrics.Mean(), keras.metrics.SparseCategoricalAccuracy()

    def step(x, noise, ids):
        with tf.GradientTape() as tape:
            outputs = student(x + 0.1 * noise, training=True)
            losses = tf.reduce_mean(tf.square(outputs - tf.stop_gradient(teacher(x))), -1)
            loss = tf.debugging.check_numerics(tf.reduce_sum(losses) * (1.0 / BATCH_SIZE), "loss")
        gradients = tape.gradient(loss, student.trainable_weights)
        norm.update_state(tf.linalg.global_norm(gradients))
        accuracy.update_state(ids[:, 0], outputs)
        optimizer.apply(gradients, student.trainable_weights)
        for average, weight in zip(teacher.trainable_weights, student.trainable_weights, strict=True):
            average.assign(0.9 * average + 0.1 * weight)

    return step, [student, teacher]


def recurrent_steps():
    cell, head = network(WIDTH), network()
    model = keras.Sequential([keras.Input((WIDTH,)), cell, head])
    optimizer, squared = optimizer_of(model), keras.losses.MeanSquaredError()

    def step(x, y, _):
        with tf.GradientTape() as tape:
            losses = tf.TensorArray(tf.float64, WIDTH)
            for time in tf.range(WIDTH):
                x = cell(x)
                losses = losses.write(time, squared(y[:, time, None], head(x)))
            loss = tf.reduce_mean(losses.stack())
        minimize(optimizer, tape, loss, model)

    return step, [model]


def train(strategy, program, is_eager):
    keras.utils.set_random_seed(1)
    with strategy.scope():
        step, models = program()
    step, draws, size = step if is_eager else tf.function(step), np.random.default_rng(0), 2 * BATCH_SIZE + 3
    data = (*draws.normal(size=(2, size, WIDTH)), draws.integers(6, size=(size, WIDTH), dtype=np.int32))
    for batch in strategy.experimental_distribute_dataset(oracle.batched(data, BATCH_SIZE)):
        strategy.run(step, batch)
    return np.concatenate([np.ravel(weight) for model in models for weight in model.get_weights()])


@pytest.mark.parametrize("mode", ["traced", "eager"])
@pytest.mark.parametrize(
    "program",
    [
        gan,
        masked_sequences,
        retrieval,
        micro_batches,
        clipped_examples,
        adversarial_examples,
        mean_teacher,
        recurrent_steps,
    ],
)
def test_a_correct_loop_equals_one_device(program, mode):
    expected = train(tf.distribute.get_strategy(), program, True)
    found = train(oracle.mirrored(2), program, mode == "eager")
    np.testing.assert_allclose(found, expected, rtol=0, atol=oracle.TOLERANCE)
