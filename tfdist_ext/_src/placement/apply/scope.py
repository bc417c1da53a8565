"""How does a piece of code stay on one device? Its variables are made there and its operations run there."""

from __future__ import annotations

import contextlib
import functools
from typing import Any

import keras
import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.placement.apply import pins
from tfdist_ext._src.placement.apply.owners import Owner
from tfdist_ext._src.placement.model.devices import default_device, long_device, require_device, short_device


class on:
    """Pins variables and operations to a device: of a block, of a function, or of a Keras layer.

    `tf.device` around a layer's construction places only its variables, and in a tf.function it does not extend to
    nested functions. `on` covers both, including loops, conditionals and gradients. An inner `tf.device` or `on` takes
    precedence. Layers created in the block stay pinned wherever they are called. When a tf.function is traced, the
    device of every operation in the block is verified.

    A pinned layer also keeps its later weights (LoRA, quantization), their optimizer slots and their updates on the
    device, and in a tf.function such as the step of `fit`, its backward pass. Keras does not compile a model with XLA
    if one of its layers is pinned to a device other than the default. The gradient of a pinned function is pinned only
    if its tape is inside the block too; otherwise use `apply_plan` for the whole step.

    Runs on: one process, or the chief of a cluster, whose devices can be named.

    Args:
        device: Name such as "CPU:1" or "/job:ps/task:0".

    Raises:
        ValueError: When entered or called: the device is unknown; the message lists the valid ones. For a layer:
            it has variables elsewhere.

    Example:
        >>> import tensorflow as tf
        >>> @on("CPU:0")
        ... def double(x):
        ...     return 2.0 * x
        >>> double(tf.ones([])).numpy()
        np.float32(2.0)
    """

    def __init__(self, device: str):
        self._device = device
        self._scopes: list[contextlib.ExitStack] = []

    def __enter__(self) -> on:
        self._scopes.append(_pinning(require_device(self._device)))
        return self

    def __exit__(self, *failure: Any) -> bool | None:
        return self._scopes.pop().__exit__(*failure)

    def __call__(self, function):
        """Pins a function or a Keras layer.

        Args:
            function: Python function, tf.function, or Keras layer. A layer is changed and returned.

        Returns:
            The same kind of thing.
        """
        if isinstance(function, keras.layers.Layer):
            pin_layer(function, require_device(self._device))
            return function
        device = self._device
        plain = getattr(function, "python_function", function)

        @functools.wraps(plain)
        def pinned(*args, **kwargs):
            with on(device):
                return function(*args, **kwargs)

        if plain is function:
            return pinned
        return tf.function(pinned, input_signature=function.input_signature, autograph=False)


def pin_layer(layer, device: str) -> None:
    """Has a layer make its variables on a device and run there, with all the layers inside it.

    Args:
        layer: Keras layer.
        device: Short name of a device that exists.
    """
    # A dropout layer has made its seed already; that may lie anywhere.
    elsewhere = [one.path for one in layer.weights if short_device(one.value.device) != device]
    if elsewhere:
        raise ValueError(
            f"Layer {layer.name!r} has variables that are not on {device}, such as {elsewhere[0]!r}; existing "
            "variables cannot be moved. Pin the layer before it is built."
        )
    for one in compat.layers_of(layer):
        owner = pins.owner_of_layer(one)
        if one is layer or owner is None or owner.follower:  # `place_model` yields to an explicit choice.
            _pin(one, device)


def _pin(layer: keras.Layer, device: str) -> None:
    pins.pin(layer, Owner(device), functools.partial(_pinning, device))
    if device != default_device():  # XLA cannot use the variables of another device.
        vars(layer)["supports_jit"] = False


def _pinning(device: str) -> contextlib.ExitStack:
    """Enters all that pins, and returns what leaves it."""
    created: list[tuple[keras.Layer, Owner | None]] = []

    def pin_new(layer: keras.Layer) -> None:
        _pin(layer, device)
        created.append((layer, pins.owner_of_layer(layer)))

    def finish(failure: object, *_: object) -> None:
        for layer, owner in created:
            if pins.owner_of_layer(layer) is not owner:  # An inner block takes precedence.
                continue
            if failure is None:
                _pin(layer, device)  # The constructor has reset its attributes.
            else:
                pins.pin(layer, None)

    with contextlib.ExitStack() as stack:
        stack.enter_context(compat.observing_new_layers(pin_new))
        stack.push(finish)
        if tf.inside_function():
            stack.enter_context(_pinned_operations(long_device(device)))
        stack.enter_context(tf.device(long_device(device)))
        return stack.pop_all()


@contextlib.contextmanager
def _pinned_operations(device: str):
    made = []

    def device_of(op) -> str | None:
        made.append(op)
        return None if op.device else device

    with compat.devices_of_new_operations(device_of):
        yield
    lost = next((op for op in made if not op.device), None)
    if lost is not None:
        raise ValueError(
            f"Cannot place operation {lost.name!r} on {device}: it was created in that device's scope, but has "
            "no device after tracing."
        )
