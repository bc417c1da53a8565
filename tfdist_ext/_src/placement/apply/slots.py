"""Keeps the optimizer slots and the update of a pinned weight on its device."""

from __future__ import annotations

import functools
from collections.abc import Callable, Sequence
from typing import Any

import keras
import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.placement.apply.owners import Owner, owner_of
from tfdist_ext._src.placement.model.devices import long_device, short_device


@functools.cache
def install() -> None:
    """Adapts each optimizer that is later built for a pinned weight. Other optimizers are unchanged."""

    def wrap(original: Callable[..., None]) -> Callable[..., None]:
        def build(self: keras.Optimizer, variables: Sequence[Any]) -> None:
            if any(map(_owner_of, variables)) and not tf.distribute.has_strategy():
                _adapt(self, list(variables))
            original(self, variables)

        return build

    compat.replace(compat.KerasBaseOptimizer, "build", wrap, layer=1)


def _owner_of(weight: keras.Variable | tf.Variable) -> Owner | None:
    return owner_of(compat.stored(weight) if isinstance(weight, keras.Variable) else weight)


def _beside(weight: keras.Variable | tf.Variable, create: Callable[[], keras.Variable]) -> keras.Variable:
    if (owner := _owner_of(weight)) is None:
        return create()
    # Keras asks for colocation, which is lost if the first step builds the optimizer.
    with tf.init_scope(), owner.device_scope():
        slot = create()
    if compat.stored(slot) is not None:
        owner.claim(compat.stored(slot))
        compat.access_in_place(slot)
    return slot


def _adapt(optimizer: keras.Optimizer, weights: list[Any]) -> None:
    add, add_slot, update = (
        optimizer.add_variable,
        optimizer.add_variable_from_reference,
        optimizer.update_step,
    )
    successors = dict(zip(map(id, weights), weights[1:], strict=False))
    upcoming = weights[0]

    def add_variable_from_reference(reference_variable: Any, *args: Any, **kwargs: Any) -> keras.Variable:
        nonlocal upcoming
        upcoming = successors.get(id(reference_variable), weights[0])
        return _beside(reference_variable, lambda: add_slot(reference_variable, *args, **kwargs))

    def add_variable(*args: Any, **kwargs: Any) -> keras.Variable:
        # Adafactor's factors have no reference, but carry the name of the weight whose slot comes next.
        create = functools.partial(add, *args, **kwargs)
        return _beside(upcoming, create) if kwargs.get("name") == upcoming.name else create()

    @functools.wraps(update)
    def update_step(gradient: Any, variable: Any, learning_rate: Any) -> None:
        if (owner := _owner_of(variable)) is None:
            return update(gradient, variable, learning_rate)
        with tf.name_scope("update"), owner.device_scope(), owner.tracing(is_update=True):
            return update(gradient, variable, learning_rate)

    vars(optimizer).update(
        add_variable=add_variable,
        add_variable_from_reference=add_variable_from_reference,
        update_step=update_step,
    )
    compat.skip_gradient_reduction(optimizer)
    # Each weight's update reads the step count and the learning rate.
    device, *others = {one and not one.is_provisional and one.device for one in map(_owner_of, weights)}
    for variable in optimizer.variables if device and not others else ():
        if short_device(compat.stored(variable).device) != device:
            compat.move_if_unused(variable, long_device(str(device)))
