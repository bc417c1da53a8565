"""A custom step equals one device, or raises an error that names its line."""

import functools

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist_ext
from tests.synchronous.mirrored import oracle

pytestmark = pytest.mark.usefixtures("float64")
BATCH_SIZE = 8


class Counting(keras.layers.Layer):
    def __init__(self, total):
        super().__init__()
        self.total, self.seen = total, self.add_weight(shape=(), initializer="zeros", trainable=False)

    def call(self, x):
        self.seen.assign_add(self.total(x))
        return x


def keras_loss(errors, _):
    return keras.losses.MeanSquaredError()(tf.zeros_like(errors), errors)


def train(strategy, is_eager, loss=keras_loss, change=lambda g, w: g, total=None, normalizes=False, extra=0):
    keras.utils.set_random_seed(1)
    with strategy.scope():
        layers = [keras.layers.Dense(1, kernel_regularizer="l2"), *([Counting(total)] if total else [])]
        model = keras.Sequential(
            [keras.Input((3,)), *[keras.layers.BatchNormalization()] * normalizes, *layers]
        )
        optimizer = keras.optimizers.SGD(0.1)

    def step(x, y):
        weights = model.trainable_weights
        with tf.GradientTape() as tape:
            value = loss(model(x, training=True) - tf.reshape(y, [-1, 1]), model)
        optimizer.apply(list(map(change, tape.gradient(value, weights), weights)), weights)

    def run(batch):
        strategy.run(step, batch)

    run = run if is_eager else tf.function(run)
    batches = oracle.batched(oracle.regression_data(2 * BATCH_SIZE + extra), BATCH_SIZE)
    for batch in strategy.experimental_distribute_dataset(batches):
        run(batch)
    return np.concatenate([np.ravel(weight) for weight in model.get_weights()])


def with_one_weight(errors, _):
    return keras.losses.MeanSquaredError("mean_with_sample_weight")(tf.zeros_like(errors), errors, 0.5)


def replicas():
    return tf.distribute.get_strategy().num_replicas_in_sync


def clipped_sum(gradient, _):
    total = tf.distribute.get_replica_context().all_reduce("SUM", gradient)
    return tf.clip_by_norm(total, 0.1) / replicas()


def mean(errors, _):
    return tf.reduce_mean(tf.square(errors))


def masked_mean(errors, count):
    mask = tf.cast(errors > -1, errors.dtype)
    return tf.reduce_sum(tf.square(errors) * mask) / (count(mask) + 1e-3)


def gradient_penalty(errors, model):
    x = tf.tile(tf.stop_gradient(errors), [1, 3])
    with tf.GradientTape() as tape:
        tape.watch(x)
        outputs = model(x)
    return tf.nn.compute_average_loss(tf.norm(tape.gradient(outputs, x), axis=1))


def scaled_elsewhere(errors, _):
    scale = 1 / replicas()
    return mean(errors, None) * scale


def in_branch(loss):
    return lambda e, m: tf.cond(
        tf.reduce_max(tf.abs(e)) < 1e6, lambda: loss(e, m), lambda: tf.zeros([], e.dtype)
    )


def in_loop(loss):
    def total(e, m):
        return tf.while_loop(
            lambda i, _: i < 3, lambda i, x: (i + 1, x + loss(e, m)), (0, tf.zeros([], e.dtype))
        )[1]

    return total


def in_function(loss):
    return lambda e, m: tf.function(lambda e: loss(e, m))(e)


def regularized(errors, model):
    return tf.reduce_sum(tf.square(errors)) + tf.reduce_sum(tf.square(model.weights[0]))


def summed(errors, _):
    return tf.reduce_sum(tf.square(errors)) / BATCH_SIZE


def pairs(errors, _):
    return tf.reduce_sum(tf.tanh(tf.matmul(errors, errors, transpose_b=True)))


def of_all(loss):
    return lambda e, m: tf.nn.scale_regularization_loss(loss(tfdist_ext.batch.gather(e), m))


def reading(statistic):
    return lambda errors, _: Reading(statistic(errors))(errors, errors)


class Reading(keras.losses.Loss):
    def __init__(self, other):
        super().__init__()
        self.other = other

    def call(self, y_true, y_pred):
        return tf.square(y_pred) + self.other


def mean_by_another_name(errors, _):
    count = replicas()
    scale = 0.3 / count
    return mean(errors, None) * scale


def mean_of_two_steps(errors, _):
    parts = 2
    return mean(errors, None) / parts


MEAN, PENALTY = "averages its own examples", "regularization term"
CLIPS, CURVE = "clips or normalizes", "nonlinear function"
WRONG = {
    "mean": (MEAN, {"loss": mean}),
    "half of a mean": (MEAN, {"loss": lambda e, _: 0.5 * tf.reduce_mean(tf.square(e))}),
    "keras mean": (MEAN, {"loss": lambda e, _: keras.ops.mean(keras.losses.mean_squared_error(e, 0 * e))}),
    "mean in a function": (MEAN, {"loss": lambda e, _: tf.function(mean)(e, None)}),
    "mean in a branch": (MEAN, {"loss": in_branch(mean)}),
    "mean in a loop": (MEAN, {"loss": in_loop(mean)}),
    "regularizer in a branch": (PENALTY, {"loss": in_branch(regularized)}),
    "regularizer in a loop": (PENALTY, {"loss": in_loop(regularized)}),
    "regularizer in a function": (PENALTY, {"loss": in_function(regularized)}),
    "clipping in a function": (
        CLIPS,
        {"change": lambda g, _: tf.function(lambda g: tf.clip_by_norm(g, 0.1))(g)},
    ),
    "clipping in a branch": (
        CLIPS,
        {
            "change": lambda g, _: tf.cond(
                g.shape.rank > tf.constant(0), lambda: tf.clip_by_value(g, -0.1, 0.1), lambda: g
            )
        },
    ),
    "divided twice": ("divides its loss", {"loss": lambda e, m: keras_loss(e, m) / replicas()}),
    "reshaped": (MEAN, {"loss": lambda e, _: 0.5 * tf.reduce_mean(tf.reshape(e * e, [-1]))}),
    "only the second term": (
        MEAN,
        {"loss": lambda e, m: 0.1 * tf.reduce_mean(e * e) + mean(e, m) / replicas()},
    ),
    "another divisor": (MEAN, {"loss": mean_of_two_steps}),
    "divided mask": (MEAN, {"loss": lambda e, _: masked_mean(e, tf.reduce_sum) / replicas()}),
    "divided root": (CURVE, {"loss": lambda e, _: tf.sqrt(mean(e, None)) / replicas()}),
    "absolute sum": (CURVE, {"loss": lambda e, _: tf.abs(tf.reduce_sum(e) - 1)}),
    "product of sums": (CURVE, {"loss": lambda e, m: summed(e, m) * summed(e + 1, m)}),
    "maximum": (CURVE, {"loss": lambda e, _: tf.reduce_max(e * e)}),
    "centered": (CURVE, {"loss": lambda e, m: summed(e - tf.reduce_mean(e), m)}),
    "pairs": ("compares only its own", {"loss": pairs}),
    "gathered": (PENALTY, {"loss": lambda e, m: mean(tfdist_ext.batch.gather(e), m)}),
    "global mean": (PENALTY, {"loss": lambda e, _: tfdist_ext.batch.global_mean(e * e)}),
    "summed twice": (
        "summed over the replicas",
        {"change": lambda g, _: tf.distribute.get_replica_context().all_reduce("SUM", g)},
    ),
    "update": ("from its own examples", {"change": lambda g, w: w.assign_sub(0.1 * g) * 0}),
    "impure": ("reads a tensor", {"loss": reading(lambda e: tf.reduce_sum(e * e))}),
    "sum of means": (MEAN, {"loss": lambda e, _: tf.reduce_sum(tf.reduce_mean(tf.square(e), 0))}),
    "second term": (MEAN, {"loss": lambda e, m: keras_loss(e, m) + 0.1 * tf.reduce_mean(tf.abs(e))}),
    "normalized": (MEAN, {"loss": mean, "normalizes": True}),
    "size": (MEAN, {"loss": lambda e, _: tf.reduce_sum(tf.square(e)) / tf.cast(tf.shape(e)[0], e.dtype)}),
    "mask": (MEAN, {"loss": lambda e, _: masked_mean(e, tf.reduce_sum)}),
    "root": (CURVE, {"loss": lambda e, m: tf.sqrt(keras_loss(e, m))}),
    "regularizer": (PENALTY, {"loss": lambda e, m: keras_loss(e, m) + sum(m.losses)}),
    "decay": ("function of the weights", {"change": lambda g, w: g + 0.1 * w}),
    "clipping": (CLIPS, {"change": lambda g, _: tf.clip_by_norm(g, 0.1)}),
    "assignment": ("from its own examples", {"total": lambda x: tf.reduce_sum(x)}),
}
RIGHT = {
    "keras loss": {},
    "one sample weight": {"loss": with_one_weight, "extra": 3},
    "normalized": {"normalizes": True},
    "mean of a keras loss": {"loss": lambda e, m: tf.reduce_mean([keras_loss(e, m), keras_loss(2 * e, m)])},
    "sum": {"loss": lambda e, _: tf.reduce_sum(tf.reduce_mean(tf.square(e), -1)) / BATCH_SIZE},
    "width": {"loss": lambda e, _: tf.reduce_sum(e * e) / BATCH_SIZE / tf.cast(tf.shape(e)[1], e.dtype)},
    "average": {"loss": lambda e, _: tf.nn.compute_average_loss(tf.square(e))},
    "divided mean": {"loss": lambda e, _: mean(e, None) / replicas()},
    "scaled elsewhere": {"loss": scaled_elsewhere},
    "divided gradients": {"loss": mean, "change": lambda g, _: g / replicas()},
    "global mean": {"loss": lambda e, _: tfdist_ext.batch.global_mean(tf.square(e)) / replicas()},
    "mask": {"loss": lambda e, _: masked_mean(e, tfdist_ext.batch.global_sum)},
    "regularizer": {"loss": lambda e, m: keras_loss(e, m) + tf.nn.scale_regularization_loss(sum(m.losses))},
    "sum in a branch": {"loss": in_branch(summed), "extra": 3},
    "keras loss in a loop": {"loss": in_loop(keras_loss), "extra": 3},
    "keras loss in a function": {"loss": in_function(keras_loss), "extra": 3},
    "mean times its static size": {"loss": lambda e, m: mean(e, m) * (len(e) / BATCH_SIZE)},
    "mean by another name": {"loss": mean_by_another_name},
    "mean times its size": {"loss": lambda e, m: mean(e, m) * tf.cast(tf.shape(e)[0], e.dtype), "extra": 3},
    "centered": {"loss": lambda e, m: summed(e - tfdist_ext.batch.global_mean(e), m), "extra": 3},
    "pairs": {"loss": of_all(pairs), "extra": 1},
    "root": {"loss": of_all(lambda e, m: tf.sqrt(mean(e, m))), "extra": 3},
    "impure": {"loss": reading(lambda e: tfdist_ext.batch.global_sum(e * e)), "extra": 3},
    "impure mean": {"loss": reading(lambda e: tf.reduce_mean(e * e)), "extra": 3},
    "gradient penalty": {"loss": gradient_penalty},
    "decay": {"change": lambda g, w: g + 0.1 * w / replicas()},
    "clipping": {"change": clipped_sum},
    "assignment": {"total": tfdist_ext.batch.global_sum},
}


@pytest.mark.ci_cases("mean-traced", "clipping-eager")
@pytest.mark.parametrize("mode", ["traced", "eager"])
@pytest.mark.parametrize("name", WRONG)
def test_a_form_that_differs_is_an_error(name, mode):
    words, form = WRONG[name]
    with pytest.raises(ValueError, match=f"{words}.* at .*test_custom_loop_errors.py:"):
        train(oracle.mirrored(2), mode == "eager", **form)
    unchecked = train(oracle.mirrored(2, match_single_device=False), True, **form)
    assert np.abs(unchecked - train(tf.distribute.get_strategy(), True, **form)).max() > 1e-4


@pytest.mark.ci_cases("gradient penalty-traced", "divided mean-eager")
@pytest.mark.parametrize("mode", ["traced", "eager"])
@pytest.mark.parametrize("name", RIGHT)
def test_a_form_that_equals_one_device_trains(name, mode):
    expected = train(tf.distribute.get_strategy(), True, **RIGHT[name])
    found = train(oracle.mirrored(2), mode == "eager", **RIGHT[name])
    np.testing.assert_allclose(found, expected, rtol=0, atol=oracle.TOLERANCE)


@pytest.mark.full
@pytest.mark.parametrize("mode", ["traced", "eager"])
@pytest.mark.parametrize(
    ("name", "extra", "words"),
    [
        ("divided mean", 3, "different numbers of them"),
        ("divided gradients", 3, "different numbers of them"),
        ("decay", 1, "some have no example"),
    ],
)
def test_dividing_by_the_replicas_fails_only_on_a_batch_where_it_is_wrong(name, extra, words, mode):
    form = RIGHT[name]
    expected = train(tf.distribute.get_strategy(), True, **form, extra=extra + 1)
    found = train(oracle.mirrored(2), mode == "eager", **form, extra=extra + 1)
    np.testing.assert_allclose(found, expected, rtol=0, atol=oracle.TOLERANCE)
    with pytest.raises((ValueError, tf.errors.InvalidArgumentError), match=rf"errors.py:\d+, .*{words}"):
        train(oracle.mirrored(2), mode == "eager", **form, extra=extra)


def symbolic(errors, weights, reduce):
    return tf.gradients(reduce(tf.square(errors())), weights)


def symbolic_with_penalty(errors, weights, reduce):
    penalty = reduce(tf.square(weights[0][:1]))
    return tf.gradients(tf.nn.compute_average_loss(tf.square(errors())) + tf.reduce_sum(penalty), weights)


def jacobians(errors, weights, reduce):
    with tf.GradientTape() as tape:
        losses = tf.square(errors())
    return [reduce(tf.clip_by_value(one, -1, 1)) for one in tape.jacobian(losses, weights)]


def seeded(errors, weights, reduce):
    with tf.GradientTape() as tape:
        loss = tf.reduce_mean(tf.square(errors()))
    seed = 1.0 if reduce is local_mean else 1 / replicas()
    return tape.gradient(loss, weights, output_gradients=tf.constant(seed, loss.dtype))


def chained(errors, weights, reduce):
    with tf.GradientTape() as first:
        outputs = errors()
    with tf.GradientTape() as second:
        second.watch(outputs)
        loss = reduce(tf.square(outputs))
    return first.gradient(outputs, weights, output_gradients=second.gradient(loss, outputs))


def local_mean(values):
    return tf.reduce_mean(values, 0)


def train_with(strategy, is_eager, differentiate, reduce):
    keras.utils.set_random_seed(1)
    with strategy.scope():
        model, optimizer = (
            keras.Sequential([keras.Input((3,)), keras.layers.Dense(1)]),
            keras.optimizers.SGD(),
        )

    def step(x, y):
        weights = [one.value for one in model.weights]
        gradients = differentiate(lambda: model(x)[:, 0] - tf.reshape(y, [-1]), weights, reduce)
        optimizer.apply(gradients, model.weights)

    run = functools.partial(strategy.run, step)
    run = run if is_eager else tf.function(run)
    batches = oracle.batched(oracle.regression_data(2 * BATCH_SIZE), BATCH_SIZE)
    for batch in strategy.experimental_distribute_dataset(batches):
        run(batch)
    return model.get_weights()[0]


@pytest.mark.full
@pytest.mark.parametrize(
    ("differentiate", "is_eager"),
    [
        (symbolic, False),
        (symbolic_with_penalty, False),
        *((one, is_eager) for one in (jacobians, seeded, chained) for is_eager in (False, True)),
    ],
)
def test_other_ways_to_differentiate_are_checked(differentiate, is_eager):
    run = functools.partial(train_with, is_eager=is_eager, differentiate=differentiate)

    def divided(values):
        return tf.reduce_mean(values, 0) / replicas()

    expected = run(tf.distribute.get_strategy(), reduce=divided)
    np.testing.assert_allclose(
        run(oracle.mirrored(2), reduce=divided), expected, rtol=0, atol=oracle.TOLERANCE
    )
    words = PENALTY if differentiate is symbolic_with_penalty else MEAN
    with pytest.raises(ValueError, match=f"{words}.* at .*test_custom_loop_errors.py:"):
        run(oracle.mirrored(2), reduce=local_mean)


def accumulate(strategy, is_eager, loss, change=lambda g: g, extra=0, **arguments):
    """Applies the mean gradient of every two batches, in a function of its own."""
    keras.utils.set_random_seed(1)
    accumulation_steps = 2
    with strategy.scope():
        model = keras.Sequential([keras.Input((3,)), keras.layers.Dense(1)])
        optimizer, weights = keras.optimizers.SGD(0.1), model.trainable_weights
        optimizer.build(weights)
        kind = tf.Variable if arguments else keras.Variable
        totals = [kind(np.zeros(one.shape), dtype="float64", trainable=False, **arguments) for one in weights]

    def add(x, y):
        with tf.GradientTape() as tape:
            value = loss(model(x) - tf.reshape(y, [-1, 1]), model)
        for total, gradient in zip(totals, tape.gradient(value, weights), strict=True):
            total.assign_add(change(gradient))

    def apply():
        optimizer.apply([total / accumulation_steps for total in totals], weights)
        for total in totals:
            total.assign(tf.zeros_like(total))

    add, apply = (add, apply) if is_eager else map(tf.function, (add, apply))
    batches = oracle.batched(oracle.regression_data(3 * BATCH_SIZE + extra), BATCH_SIZE)
    for number, batch in enumerate(strategy.experimental_distribute_dataset(batches)):
        strategy.run(add, batch)
        if number % accumulation_steps:
            strategy.run(apply)
    return model.get_weights()[0]


ON_READ = {"synchronization": tf.VariableSynchronization.ON_READ, "aggregation": tf.VariableAggregation.SUM}


@pytest.mark.full
@pytest.mark.parametrize("mode", ["traced", "eager"])
@pytest.mark.parametrize("variables", [{}, ON_READ], ids=["keras", "on read"])
def test_accumulated_gradients_are_followed(variables, mode):
    run = functools.partial(accumulate, is_eager=mode == "eager", **variables)
    for form in (
        {"loss": keras_loss, "extra": 3},
        {"loss": mean, "change": lambda g: g / replicas(), "extra": 4},
    ):
        expected = run(tf.distribute.get_strategy(), **form)
        np.testing.assert_allclose(run(oracle.mirrored(2), **form), expected, rtol=0, atol=oracle.TOLERANCE)
    for words, form in (
        (MEAN, {"loss": mean}),
        (PENALTY, {"loss": regularized}),
        (CLIPS, {"loss": keras_loss, "change": lambda g: tf.clip_by_norm(g, 0.1)}),
        ("different numbers", {"loss": lambda e, m: mean(e, m) / replicas(), "extra": 3}),
    ):
        with pytest.raises((ValueError, tf.errors.InvalidArgumentError), match=words):
            run(oracle.mirrored(2), **form)


@pytest.mark.full
def test_gradients_must_not_be_accumulated_in_a_variable_that_sums_them():
    with pytest.raises(ValueError, match="the optimizer sums them again"):
        accumulate(oracle.mirrored(2), True, keras_loss, aggregation=tf.VariableAggregation.SUM)


def fit(strategy, reduce):
    class Ported(keras.Sequential):
        def train_step(self, data):
            with tf.GradientTape() as tape:
                loss = reduce(tf.square(self(data[0])[:, 0] - tf.reshape(data[1], [-1])))
            self.optimizer.apply(tape.gradient(loss, self.trainable_weights), self.trainable_weights)
            return {"loss": loss}

    keras.utils.set_random_seed(1)
    with strategy.scope():
        model = Ported([keras.Input((3,)), keras.layers.Dense(1)])
        model.compile("sgd")
    model.fit(oracle.batched(oracle.regression_data(2 * BATCH_SIZE), BATCH_SIZE), shuffle=False, verbose=0)
    return model.get_weights()[0]


class Scaled:
    def __init__(self, count):
        self.factor = 0.3 / count

    def __call__(self, losses):
        return tf.reduce_mean(losses) * self.factor


def divided_by_another_name(losses):
    n = replicas()
    loss = tf.reduce_mean(losses)
    loss /= n
    return loss


PORTED = {
    "another name": divided_by_another_name,
    "another factor": lambda losses: tf.reduce_mean(losses) / (3 * replicas()),
    "attribute": lambda losses: Scaled(replicas())(losses),
    "divided": lambda losses: tf.reduce_mean(losses) / replicas(),
    "multiplied": lambda losses: tf.reduce_mean(losses) * (1.0 / replicas()),
    "size": lambda losses: tf.reduce_sum(losses) / tf.cast(tf.shape(losses)[0] * replicas(), losses.dtype),
}


@pytest.mark.ci_cases("divided")
@pytest.mark.parametrize("name", PORTED)
def test_a_keras_step_must_not_scale_by_the_replicas(name):
    with pytest.raises(
        ValueError, match=r"scales by the number of replicas at .*test_custom_loop_errors.py:"
    ):
        fit(oracle.mirrored(2), PORTED[name])


@pytest.mark.full
def test_one_sample_weight_in_a_keras_step():
    def reduce(losses):
        return with_one_weight(losses[:, None], None) / 100

    expected = fit(tf.distribute.get_strategy(), reduce)
    np.testing.assert_allclose(fit(oracle.mirrored(2), reduce), expected, rtol=0, atol=oracle.TOLERANCE)


@pytest.mark.full
@pytest.mark.parametrize(
    "reduce",
    [
        lambda losses: tf.reduce_mean(losses) / 2,
        lambda losses: tf.reduce_sum(losses) / (BATCH_SIZE // replicas()) / replicas(),
        lambda losses: mean_of_two_steps(losses, None),
        lambda losses: tf.reduce_sum(losses) / (BATCH_SIZE // replicas() * replicas()),
    ],
)
def test_a_keras_step_may_use_that_number_otherwise(reduce):
    expected = fit(tf.distribute.get_strategy(), reduce)
    np.testing.assert_allclose(fit(oracle.mirrored(2), reduce), expected, rtol=0, atol=oracle.TOLERANCE)


def sum_above_two(x):
    total = 0.0
    for index in tf.range(tf.shape(x)[0]):
        if x[index] > 2:
            total += x[index]
    return total


@pytest.mark.full
def test_autograph_converts_what_a_lambda_or_a_nested_function_calls():
    strategy = oracle.mirrored(2)

    @tf.function
    def run(batch):
        def nested(x):
            return sum_above_two(x)

        functions = (lambda x: sum_above_two(x), nested, functools.partial(nested))
        return [strategy.reduce("SUM", strategy.run(function, (batch,)), None) for function in functions]

    (batch,) = strategy.experimental_distribute_dataset(tf.data.Dataset.from_tensors(tf.range(8.0)))
    assert list(map(float, run(batch))) == [3 + 4 + 5 + 6 + 7] * 3


@pytest.mark.full
def test_an_argument_that_all_replicas_share_is_not_a_batch():
    strategy = oracle.mirrored(2)
    with strategy.scope():
        weight, optimizer = keras.Variable(0.0, dtype="float64"), keras.optimizers.SGD(1.0)

    def step(scales, x):
        with tf.GradientTape() as tape:
            loss = tf.reduce_sum(weight * x) / tf.reduce_sum(scales)
        optimizer.apply([tape.gradient(loss, weight)], [weight])

    (batch,) = strategy.experimental_distribute_dataset(tf.data.Dataset.from_tensors(np.arange(4.0)))
    strategy.run(step, (tf.constant([1.0, 1.0], tf.float64), batch))
    assert float(weight.numpy()) == -(0 + 1 + 2 + 3) / 2
