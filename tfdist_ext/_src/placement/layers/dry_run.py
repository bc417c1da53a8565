"""Builds a model and traces its training step without allocating weights or slots."""

from __future__ import annotations

import collections
import contextlib
import dataclasses
import math
import numbers
from collections.abc import Callable, Iterator
from typing import Any

import keras
import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.base.compat import process_copies
from tfdist_ext._src.placement.apply import pins
from tfdist_ext._src.placement.apply.owners import Owner
from tfdist_ext._src.placement.graph import trace
from tfdist_ext._src.placement.model.devices import short_device

LayerKey = tuple[str, int]
"""A layer's class and its number among the instances, which identify it in both calls of the model function."""

_Creator = Callable[..., tf.Variable]


@dataclasses.dataclass(frozen=True)
class DryRun:
    """A model without values, whose layers have provisional owners.

    Attributes:
        model: The result of the model function.
        layers: All layers that it created, also during the step.
        step: The traced training step.
        builds_in_step: Whether the step created layers or weights.
        seeds: The result of `explicit_seeds` after the call.
    """

    model: keras.Model
    layers: dict[LayerKey, keras.Layer]
    step: trace.Traced
    builds_in_step: bool
    seeds: dict[str, int]


def explicit_seeds(layers: dict[LayerKey, keras.Layer]) -> dict[str, int]:
    """Returns Keras' global seed and the seeds of layers and their initializers, by a description of each."""
    seeds: dict[str, object] = {"`keras.utils.set_random_seed`": process_copies.random_seed()}
    for (kind, number), layer in layers.items():
        seeds[f"{kind} layer {number}"] = vars(layer).get("seed")
        for name, value in vars(layer).items():
            if isinstance(value, keras.Initializer):
                # Keras' initializers also store a seed that they have drawn themselves.
                settings = value.get_config() if type(value).__module__.startswith("keras.") else vars(value)
                seeds[f"`{name}` of {kind} layer {number}"] = settings.get("seed")
    return {name: int(seed) for name, seed in seeds.items() if isinstance(seed, numbers.Integral)}


@contextlib.contextmanager
def pinning_new_layers(
    owner_for: Callable[[LayerKey], Owner | None],
) -> Iterator[dict[LayerKey, keras.Layer]]:
    """Pins each layer that the block creates, and yields those layers."""
    layers: dict[LayerKey, keras.Layer] = {}
    counts: collections.Counter[str] = collections.Counter()

    def pin(layer: keras.Layer) -> None:
        counts[kind := type(layer).__qualname__] += 1
        layers[kind, counts[kind]] = layer
        if owner := owner_for((kind, counts[kind])):
            pins.pin(layer, owner)

    with compat.observing_new_layers(pin):
        yield layers


def leading(owner: Owner, follower: Owner) -> Owner:
    """Returns an owner whose outputs, and all that other code computes from them, go to a follower."""
    owner.follower = follower.follower = follower
    return owner


def traced_step(model: keras.Model, batch: Any) -> Any:
    """Returns the `ConcreteFunction` of a training step. Tracing it builds the model and its optimizer."""
    inputs = batch[0] if isinstance(batch, tuple) else batch
    if isinstance(model, keras.Sequential) and not model.built and isinstance(inputs, tf.TensorSpec):
        model.build(tuple(inputs.shape))  # `Normalization` would keep tensors of this trace.
    return tf.function(lambda data: model.train_step(data)).get_concrete_function(batch)


def dry_run(model_fn: Callable[[], keras.Model], batch: Any) -> DryRun:
    """Calls a model function and traces a step. Layer names and random generators are left as they were."""
    created: dict[int, tf.Variable] = {}
    labels: set[str] = set()

    def provisional() -> Owner:
        labels.add(label := short_device(f"/job:layer/task:{len(labels)}"))
        return Owner(label, is_provisional=True)

    def require_new(optimizer: keras.Optimizer) -> None:
        if any(
            id(compat.stored(one.variables[0])) not in created
            for one in compat.innermost_optimizers(optimizer)
        ):
            raise ValueError("`model_fn` must create its optimizer, because `place_model` calls it twice.")

    def create(next_creator: _Creator, **arguments: Any) -> tf.Variable:
        caller, shape = compat.name_scope_caller(), arguments.get("shape")
        is_large = False
        if shape and isinstance(caller, keras.Optimizer):
            require_new(caller)
            is_large = True
        elif shape and any(layer is caller for layer in reversed(layers.values())):
            is_large = arguments["trainable"] or math.prod(shape) > compat.MAX_READABLE_ELEMENTS
        is_lazy = callable(arguments["initial_value"]) and arguments.get("dtype")
        with tf.init_scope() if is_lazy else contextlib.nullcontext():
            variable = (_Discarding if is_large and is_lazy else next_creator)(**arguments)
        return created.setdefault(id(variable), variable)

    def prepare(layer: keras.Layer | None) -> None:
        # `clear_session` replaces the graph, and with it the variable creators.
        if tf.executing_eagerly() and (graph := tf.compat.v1.get_default_graph()) not in graphs:
            graphs.append(graph)
            creators.enter_context(tf.variable_creator_scope(create))
        if isinstance(layer, keras.Model):  # Saving would truncate the file before it fails.
            vars(layer).update(dict.fromkeys(("save", "save_weights", "export", "fit"), _refuse))

    graphs: list[tf.Graph] = []
    with (
        compat.isolated_keras_state(),
        pinning_new_layers(lambda _: leading(provisional(), provisional())) as layers,
        contextlib.ExitStack() as creators,
        compat.observing_new_layers(prepare),
    ):
        prepare(None)
        model = _model_of(model_fn)
        if not any(layer is model for layer in layers.values()):
            raise ValueError("`model_fn` must create a new model: existing weights cannot be moved.")
        require_new(model.optimizer)
        before = len(layers), len(model.weights)
        try:
            concrete = traced_step(model, batch)
        except (AttributeError, TypeError, ValueError) as error:
            raise ValueError(
                f"The training step failed on `batch`, which must have the inputs and targets that `fit` gets: {error}"
            ) from error
        seeds = explicit_seeds(layers)
    step = trace.graph_of(concrete, variables=created.values())
    return DryRun(model, layers, step, before != (len(layers), len(model.weights)), seeds)


class _Discarding(compat.UnallocatedVariable):
    """Lets the model function load pretrained weights."""

    def assign(self, *args: Any, **kwargs: Any) -> Any:
        return self if tf.executing_eagerly() else super().assign(*args, **kwargs)


def _refuse(*args: Any, **kwargs: Any) -> None:
    raise tf.errors.FailedPreconditionError(None, None, "The weights have no values.")


def _model_of(model_fn: Callable[[], keras.Model]) -> keras.Model:
    try:
        model = model_fn()
    except tf.errors.FailedPreconditionError as error:
        raise ValueError(
            "`model_fn` read a weight, but weights have no values while `place_model` plans. It may load weights; "
            "call, quantize or save the model after `place_model`, which also builds it."
        ) from error
    if not isinstance(model, keras.Model) or not model.compiled or model.optimizer is None:
        raise ValueError(
            f"`model_fn` must return a Keras model compiled with an optimizer; received {model!r}."
        )
    if model.run_eagerly:
        raise ValueError(
            "`place_model` does not support `run_eagerly=True`, which computes all gradients on the default device."
        )
    return model
