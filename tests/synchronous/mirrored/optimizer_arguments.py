"""Optimizers whose `apply` or `apply_gradients` differs from Keras' own, and a model whose step calls them."""

import keras
import tensorflow as tf


def _normalized(gradient, scale):
    """Is not linear, so it gives the single-device result only if it runs once, on the summed gradient."""
    return None if gradient is None else scale * gradient / (1.0 + tf.norm(gradient))


class Scaled(keras.optimizers.SGD):
    def apply(self, gradients, variables=None, scale=1.0):
        super().apply([_normalized(gradient, scale) for gradient in gradients], variables)
        return scale


class ScaledPairs(keras.optimizers.SGD):
    def apply_gradients(self, pairs, scales, *, sign=1.0):
        scaled = [(_normalized(g, sign * scale), v) for (g, v), scale in zip(pairs, scales, strict=True)]
        super().apply_gradients(scaled)
        return sign


class ScalingMixin:
    def apply(self, grads, *args, scale=1.0, **kwargs):
        super().apply([_normalized(gradient, scale) for gradient in grads], *args, **kwargs)
        return scale


class Mixed(ScalingMixin, keras.optimizers.SGD):
    pass


class MixedLossScale(ScalingMixin, keras.optimizers.LossScaleOptimizer):
    def __init__(self, learning_rate):
        super().__init__(keras.optimizers.SGD(learning_rate), initial_scale=1.0)


def _without_second_gradient(optimizer, gradients, variables):
    gradients[1] = None
    return optimizer.apply_gradients(zip(gradients, variables, strict=True), [1.0, 2.0, 3.0, 4.0], sign=2.0)


# An optimizer class and a function of an instance, gradients and variables, which returns 2.0 on one device.
CALLS = {
    "positional": (Scaled, lambda optimizer, g, v: optimizer.apply(g, v, 2.0)),
    "renamed keywords": (
        Scaled,
        lambda optimizer, g, v: optimizer.apply(scale=2.0, variables=v, gradients=g),
    ),
    "one entry per variable": (ScaledPairs, _without_second_gradient),
    "mixin": (Mixed, lambda optimizer, g, v: optimizer.apply(iter(g), trainable_variables=v, scale=2.0)),
    "loss scale": (MixedLossScale, lambda optimizer, g, v: optimizer.apply(g, v, scale=2.0)),
}


def model_of(optimizer_class, call):
    """Returns a compiled model with four weights whose `train_step` passes its gradients to `call`."""

    class Model(keras.Sequential):
        def train_step(self, data):
            x, y = data
            with tf.GradientTape() as tape:
                loss = self.compute_loss(x, y, self(x))
            call(self.optimizer, tape.gradient(loss, self.trainable_variables), self.trainable_variables)
            return {"loss": loss}

    model = Model([keras.Input((3,)), keras.layers.Dense(4, activation="tanh"), keras.layers.Dense(1)])
    model.compile(optimizer_class(0.1), "mse")
    return model
