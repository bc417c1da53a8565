"""How does a model get its variables before its first step, under a strategy and from specs alone?

Keras runs the model on a symbolic batch, which cannot be ragged or sparse. Where that fails the model is traced once on
the specs of its data, as one device would trace it. Metrics of a model without `call` are made in the step.
"""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable, Iterator
from typing import Any

import keras
import tensorflow as tf
from absl import logging

from tfdist_ext._src.base import compat, errors
from tfdist_ext._src.step import replica_state
from tfdist_ext._src.step.inputs import batches
from tfdist_ext._src.step.keras import (
    analyzed_steps,
    batching,
    belonging,
    known_code,
    own_generators,
    python_state,
)


def build(model, strategy, specs) -> None:
    """Makes the variables of a model, its metrics and its optimizer.

    Args:
        model: Keras model.
        strategy: Its strategy.
        specs: Structure of specs, or of tensors, of a batch.

    Raises:
        Exception: What Keras says of a model that cannot be built.
    """
    is_untrained = model.optimizer is not None and not model.optimizer.built
    has_unbuilt_layers = not all(layer.built for layer in compat.layers_of(model, include_self=False))
    if is_untrained and has_unbuilt_layers and known_code.is_custom_step(model, "train_step"):
        # Layers that `call` reaches are built first, as usual; the optimizer must wait for the others.
        with strategy.scope(), compat.replaced(model, optimizer=None), _eager_builds(model):
            try:
                compat.build_symbolically(model, keras.tree.map_structure(batching.symbolic_rows, specs))
            except Exception as error:
                if isinstance(error.__context__, errors.TfdistError):
                    raise error.__context__ from None
        if not parts_are_built(model):
            analyzed_steps.build_by_tracing(strategy, model, keras.tree.map_structure(_spec, specs))
    builds_optimizer = model.optimizer is not None and not model.optimizer.built
    with strategy.scope(), _eager_builds(model):
        try:
            compat.build_symbolically(model, keras.tree.map_structure(batching.symbolic_rows, specs))
        except Exception as error:
            if isinstance(error.__context__, errors.TfdistError):
                raise error.__context__ from None  # Keras wraps what stops a build.
            if builds_optimizer and model.optimizer.built:  # It has failed to create its slots.
                belonging.check_weights(model)
            # Some layers have the shape that Keras was told of only where they train: RandomCrop.
            if not any(_traced(model, specs, mode) for mode in (False, True)) and not parts_are_built(model):
                raise
            if model.optimizer is not None and not model.optimizer.built:
                model.optimizer.build(model.trainable_variables)


@contextlib.contextmanager
def _eager_builds(model: keras.Model) -> Iterator[None]:
    """Runs the `build` methods of a model with `run_eagerly` eagerly, so that their assignments take effect.

    One device loses such assignments in graph mode, and inside a layer that Keras builds by tracing its `call`.
    """
    watched: set[int] = set()

    def watch(owner: keras.Layer) -> None:
        for layer in compat.layers_of(owner):
            if not layer.built and id(layer) not in watched:
                watched.add(id(layer))
                stack.enter_context(compat.replaced(layer, build=eager(layer, layer.build)))

    def eager(layer: keras.Layer, original: Callable[..., None]) -> Callable[..., None]:
        @functools.wraps(original)
        def build_layer(*args: Any, **kwargs: Any) -> None:
            if not compat.in_outermost_stateless_scope():
                original(*args, **kwargs)
                return
            with tf.init_scope(), replica_state.outside_of_replica():
                original(*args, **kwargs)
            watch(layer)

        return build_layer

    with contextlib.ExitStack() as stack:
        if model.run_eagerly:
            watch(model)
            stack.enter_context(python_state.sparing_streams())
            stack.callback(own_generators.States(model).restore)
        yield


def _traced(model, specs, training: bool) -> bool:
    """Traces the model, its loss and its metrics on the specs; returns False where that fails too."""

    def run(data):
        x, y, sample_weight = keras.utils.unpack_x_y_sample_weight(data)
        outputs = compat.call_model(model, x, training)
        if y is not None and model.compiled:
            compat.loss_of_batch(model, x, y, outputs, sample_weight, training)
            model.compute_metrics(x, y, outputs, sample_weight=sample_weight)

    try:
        _trace(run, keras.tree.map_structure(_spec, specs))
    except Exception as error:
        logging.debug("Model `%s` cannot be traced on the specs of its data: %s", model.name, error)
        return False
    return True


def _trace(function, specs) -> None:
    # Keras makes the variables when the scope ends, outside of the graph.
    with keras.StatelessScope():
        tf.function(function, autograph=False).get_concrete_function(specs)


def _spec(value):
    if isinstance(value, tf.OptionalSpec):
        return None
    if value is None or isinstance(value, tf.TypeSpec):
        return value
    return batches.with_unknown_rows(tf.type_spec_from_value(keras.ops.convert_to_tensor(value)))


def build_layers(model, strategy, specs) -> None:
    """Makes the variables of the layers of a model that predicts before it was ever called.

    Args:
        model: Keras model.
        strategy: Its strategy.
        specs: Structure of specs of a batch.
    """
    if all(layer.built for layer in compat.layers_of(model)):
        return

    def build():
        with strategy.scope():
            _trace(model.predict_step, specs)

    replica_state.outside_of_everything(build)


def parts_are_built(model) -> bool:
    """Returns True for a model without `call` (a GAN, a distiller) whose parts are built: its train_step knows them."""
    return all(layer.built for layer in compat.layers_of(model, include_self=False)) and bool(model.layers)


def add_variable(original):
    """Returns the `add_variable` that metrics get: what a step makes on its way is made once, outside of it.

    Args:
        original: The unbound method it replaces.
    """

    def add_variable_outside(self, *args, **kwargs):
        replica = replica_state.current_replica()
        if replica is None or replica.capture is None or replica.pulled is not None:
            return original(self, *args, **kwargs)

        def make():
            with replica.strategy.scope():
                return original(self, *args, **kwargs)

        return replica_state.outside_of_everything(make)

    return add_variable_outside
