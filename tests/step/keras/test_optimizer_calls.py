"""Further arguments of an optimizer's methods reach the call that applies the summed gradients."""

import functools

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist_ext
from tests.support import tiers
from tests.support.four_devices import clean_keras
from tests.synchronous.mirrored import oracle
from tests.synchronous.mirrored.optimizer_arguments import CALLS, Scaled, model_of

__all__ = ["clean_keras"]

pytestmark = [pytest.mark.quick, pytest.mark.filterwarnings("ignore:Gradients do not exist")]


@pytest.fixture(autouse=True)
def double_precision(clean_keras):
    keras.config.set_floatx("float64")
    keras.config.set_dtype_policy("float64")
    yield
    keras.config.set_floatx("float32")


def mirrored(num_replicas=2):
    return tfdist_ext.MirroredStrategy([f"CPU:{index}" for index in range(num_replicas)])


def fit(strategy, model, call):
    model.fit(oracle.batched(oracle.regression_data(6), 3), shuffle=False, verbose=0)


def custom_loop(strategy, model, call, compile_step=lambda function: function):
    def step(x, y):
        with tf.GradientTape() as tape:
            loss = keras.losses.MeanSquaredError()(y, model(x))
        call(model.optimizer, tape.gradient(loss, model.trainable_variables), model.trainable_variables)

    run = compile_step(lambda batch: strategy.run(step, batch))
    for batch in strategy.experimental_distribute_dataset(oracle.batched(oracle.regression_data(6), 3)):
        run(batch)


def outside_of_replicas(strategy, model, call):
    with strategy.scope():
        gradients = [tf.ones(variable.shape, variable.dtype) for variable in model.trainable_variables]
        call(model.optimizer, gradients, model.trainable_variables)


def trained(strategy, train, optimizer_class, call):
    keras.utils.set_random_seed(7)
    with strategy.scope():
        model = model_of(optimizer_class, call)
    train(strategy, model, call)
    return np.concatenate([np.ravel(weight) for weight in model.get_weights()])


def assert_as_on_one_device(strategy, train, optimizer_class, call):
    expected = trained(tf.distribute.get_strategy(), train, optimizer_class, call)
    found = trained(strategy, train, optimizer_class, call)
    np.testing.assert_allclose(found, expected, rtol=0, atol=oracle.TOLERANCE)


@pytest.mark.parametrize("name", tiers.short(["one entry per variable"], CALLS))
def test_fit_equals_one_device(name):
    assert_as_on_one_device(mirrored(), fit, *CALLS[name])


@pytest.mark.parametrize("name", CALLS)
@pytest.mark.parametrize(("train", "replica_counts"), [(custom_loop, (2, 1)), (outside_of_replicas, (2,))])
def test_custom_code_equals_one_device(name, train, replica_counts):
    expected = trained(tf.distribute.get_strategy(), train, *CALLS[name])
    for count in replica_counts:
        found = trained(mirrored(count), train, *CALLS[name])
        np.testing.assert_allclose(
            found, expected, rtol=0, atol=oracle.TOLERANCE, err_msg=f"{count} replicas"
        )


@pytest.mark.full
@pytest.mark.parametrize("name", CALLS)
def test_a_traced_loop_equals_one_device(name, caplog):
    assert_as_on_one_device(
        mirrored(), functools.partial(custom_loop, compile_step=tf.function), *CALLS[name]
    )
    assert "AutoGraph could not transform" not in caplog.text


def test_a_tensor_is_accepted_outside_of_replicas():
    def call(optimizer, gradients, variables):
        optimizer.apply(gradients, variables, scale=tf.constant(2.0, tf.float64))

    assert_as_on_one_device(mirrored(), outside_of_replicas, Scaled, call)


@pytest.mark.parametrize("train", [fit, custom_loop])
def test_a_tensor_of_a_replica_is_an_error(train):
    def call(optimizer, gradients, variables):
        optimizer.apply(gradients, variables, scale=tf.norm(gradients[0]))

    with pytest.raises(TypeError, match=r"Argument `scale` of `Scaled.apply` must be a plain Python value"):
        trained(mirrored(), train, Scaled, call)


def test_an_argument_that_the_method_lacks_is_an_error():
    with pytest.raises(TypeError, match="unexpected keyword argument 'scale'"):
        trained(mirrored(), custom_loop, keras.optimizers.SGD, lambda o, g, v: o.apply(g, v, scale=2.0))


@pytest.mark.full
def test_an_argument_is_used_as_it_was_when_it_was_passed():
    optimizer_class, _ = CALLS["one entry per variable"]

    def call(optimizer, gradients, variables):
        scales = [1.0, 2.0, 3.0, 4.0]
        optimizer.apply_gradients(zip(gradients, variables, strict=True), scales)
        scales.reverse()

    assert_as_on_one_device(mirrored(), fit, optimizer_class, call)
