"""Dynamic loss scaling skips a step whose float16 gradient overflows only in the sum over the replicas."""

import keras
import numpy as np
import pytest
import tensorflow as tf

from tests.support.tiers import short
from tests.synchronous.mirrored import oracle
from tfdist_ext._src.step.keras import differences

# With the mean absolute error, each of the two examples adds 3 / 2 times the loss scale to the kernel's gradient. At
# Keras' initial scale of 2**15, that is 49,152, and their sum is above float16's maximum of 65,504.
X, Y = np.full((2, 1), 3, "float32"), np.zeros((2, 1), "float32")
CAUSE = "loss scaling can skip other steps"


def create(policy, optimizer, **options):
    keras.config.set_floatx("float32")
    keras.config.set_dtype_policy(policy)
    model = keras.Sequential([keras.Input((1,)), keras.layers.Dense(1, None, False, "ones")])
    model.compile(optimizer(), "mae", **options)
    return model


def dynamic():
    return keras.optimizers.LossScaleOptimizer(keras.optimizers.SGD(0.125))


def fixed():
    return keras.optimizers.SGD(0.125, loss_scale_factor=128.0)


UPDATED = 1 - 0.125 * 3
# The policy, the optimizer, the number of replicas, and the kernel on one device.
CASES = {
    "dynamic": ("mixed_float16", dynamic, 2, 1.0),
    "fixed": ("mixed_float16", fixed, 2, UPDATED),
    "bfloat16": ("mixed_bfloat16", dynamic, 2, UPDATED),
    "float32 layer": ("float32", dynamic, 2, UPDATED),
    "one replica": ("mixed_float16", dynamic, 1, 1.0),
}


@pytest.mark.parametrize("name", short(["dynamic", "fixed"], CASES))
def test_replicas_skip_the_steps_that_one_device_skips(caplog, name):
    policy, optimizer, num_replicas, expected = CASES[name]
    kernels = []
    for strategy in None, oracle.mirrored(num_replicas):
        with oracle.scope_of(strategy):
            model = create(policy, optimizer, auto_scale_loss=False)
        model.fit(X, Y, verbose=0)
        kernels.append(model.get_weights()[0].item())
    assert kernels == [expected, expected]
    # A part can still overflow although it would cancel out in the sum.
    assert caplog.text.count(CAUSE) == (name == "dynamic")


@pytest.mark.parametrize(
    ("policy", "is_traced"), [("mixed_float16", True), ("mixed_float16", False), ("float32", True)]
)
def test_a_custom_loop_names_the_cause(caplog, monkeypatch, policy, is_traced):
    monkeypatch.setattr(differences, "_of_custom_loops", differences.Record())
    strategy = oracle.mirrored(2)
    with strategy.scope():
        model = create(policy, dynamic)
        model.optimizer.build(model.trainable_variables)

    def step():
        with tf.GradientTape() as tape:
            loss = model.optimizer.scale_loss(tf.nn.compute_average_loss(tf.cast(model(X[:1]), "float32")))
        model.optimizer.apply(tape.gradient(loss, model.trainable_variables), model.trainable_variables)

    (tf.function(strategy.run) if is_traced else strategy.run)(step)
    assert caplog.text.count(CAUSE) == (policy == "mixed_float16")
