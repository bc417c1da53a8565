"""The Adam configuration of all programs."""

import keras


def adam(learning_rate: float = 3e-3, **options: float) -> keras.Optimizer:
    """Returns Adam with a large epsilon.

    Some gradients, such as that of an attention key's bias, are zero except for rounding. With the default epsilon,
    Adam scales that rounding up to visible updates, which depend on the order of summation even on one device.
    """
    return keras.optimizers.Adam(learning_rate, epsilon=1e-3, **options)
