"""Momentum compensation, and the pairs of optimizer and staleness that get a warning."""

import keras
import numpy as np
import pytest
import tensorflow as tf

from tfdist_ext import InverseStaleness
from tfdist_ext._src.parameter_server.stability import describe_risk
from tfdist_ext.optimizers import CompensatedAdam, CompensatedSGD

pytestmark = pytest.mark.quick
SGD, Adam = keras.optimizers.SGD, keras.optimizers.Adam


def trajectory(optimizer, gradient, num_steps):
    variable, values = keras.Variable([1.0], dtype="float64"), [1.0]
    apply = tf.function(lambda g: optimizer.apply([g], [variable]), autograph=False)
    for _ in range(num_steps):
        apply(tf.constant([gradient(values)], tf.float64))
        values.append(variable.numpy().item())
    return np.array(values)


@pytest.mark.parametrize(
    ("ours", "stock", "decays"), [(CompensatedSGD, SGD, [0.75]), (CompensatedAdam, Adam, [0.75, 0.5])]
)
def test_one_worker_equals_keras_and_the_configuration_is_complete(ours, stock, decays):
    rate = keras.optimizers.schedules.PolynomialDecay(0.0, 4, 0.125)
    copy = keras.optimizers.deserialize(
        keras.optimizers.serialize(ours(rate, *decays, num_workers=1, weight_decay=0.5))
    )
    found, expected = (
        trajectory(one, lambda w: w[-1], 9) for one in (copy, stock(rate, *decays, weight_decay=0.5))
    )
    np.testing.assert_allclose(found, expected, rtol=1e-12)


def test_a_late_gradient_has_moved_the_weights_as_far_as_in_synchronous_rounds():
    synchronous = trajectory(SGD(1.0, 0.75), lambda w: (len(w) == 1) / 8, 4)
    late = trajectory(CompensatedSGD(1 / 8, 0.75, num_workers=8), lambda w: float(len(w) == 8), 32)
    np.testing.assert_allclose(late[::8], synchronous, rtol=1e-12)


def test_compensation_converges_where_momentum_diverges():
    def stale(values):
        return values[max(0, len(values) - 8)]

    assert np.abs(trajectory(SGD(0.03, 0.9), stale, 300)[-50:]).max() > 10
    assert np.abs(trajectory(CompensatedSGD(0.03, 0.9, num_workers=8), stale, 300)[-50:]).max() < 0.5


@pytest.mark.parametrize("arguments", [{"num_workers": 0}, {"momentum": 1.0, "num_workers": 2}])
def test_an_invalid_argument_is_named(arguments):
    with pytest.raises(ValueError, match=f"`{next(iter(arguments))}` must be"):
        CompensatedSGD(**arguments)


@pytest.mark.parametrize(
    ("optimizer", "ages", "damping", "advice"),
    [
        (lambda: SGD(momentum=0.9), {7: 99}, None, "CompensatedSGD(num_workers=8)"),
        (lambda: SGD(momentum=0.9), {2: 50, 4: 50}, None, "CompensatedSGD(num_workers=4)"),
        (lambda: SGD(momentum=0.9), {7: 99}, InverseStaleness(), None),
        (lambda: SGD(momentum=0.9), {0: 99}, None, None),
        (lambda: SGD(momentum=0.9), {7: 3}, None, None),
        (SGD, {31: 99}, None, None),
        (keras.optimizers.Adagrad, {31: 99}, None, None),
        (Adam, {3: 99}, None, None),
        (keras.optimizers.AdamW, {7: 99}, None, "CompensatedAdam(num_workers=8)"),
        (lambda: CompensatedSGD(num_workers=8), {7: 99}, None, None),
        (lambda: CompensatedAdam(num_workers=2), {7: 99}, None, "Pass `num_workers=8`"),
    ],
)
def test_unstable_pairs(optimizer, ages, damping, advice):
    found = describe_risk(optimizer(), ages, damping)
    assert advice in found if advice else found is None
