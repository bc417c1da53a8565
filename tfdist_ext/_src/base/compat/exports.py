"""Private names of TensorFlow and Keras for writing a SavedModel whose variables are added afterwards."""

from __future__ import annotations

import collections
import contextlib
from collections.abc import Iterator
from typing import Any

import keras
import tensorflow as tf
from tensorflow.python.framework import ops
from tensorflow.python.saved_model import fingerprinting_utils, save_context
from tensorflow.python.trackable import resource

from tfdist_ext._src.base.compat.keras_optimizers import replaced

is_exporting = save_context.in_save_context
write_fingerprint = fingerprinting_utils.write_fingerprint


def captured_resources(function: tf.types.experimental.ConcreteFunction) -> list[object]:
    """Returns the lookup tables and other resources, except variables, that a function uses."""
    owners = (getattr(tensor, "_parent_trackable", lambda: None)() for tensor in function.captured_inputs)
    return [owner for owner in owners if isinstance(owner, resource.CapturableResource)]


def export_with(variable: keras.Variable, child: object) -> None:
    """Adds an object to every Keras export that has a variable, but to no checkpoint.

    A layer cannot hold it: Keras skips the resources of a subclassed model that rejects floating-point inputs.
    """
    owner = variable._value

    def children(save_type: str = "checkpoint", **kwargs: Any) -> dict[str, object]:
        own = type(owner)._trackable_children(owner, save_type, **kwargs)
        return {**own, "exported_with": child} if save_type == "savedmodel" else own

    vars(owner)["_trackable_children"] = children


def gathered_from(variable: keras.Variable, value: tf.Tensor) -> contextlib.AbstractContextManager[None]:
    """Returns a context in which a variable is a tensor, whose `sparse_read` serves `tf.gather` also when autocast."""
    original = variable._maybe_autocast

    def autocast(whole: tf.Tensor) -> tf.Tensor:
        if (cast := original(whole)) is not whole:
            cast.sparse_read = lambda ids, name=None: tf.cast(tf.gather(whole, ids), cast.dtype)
        return cast

    def gather(ids: tf.Tensor, name: str | None = None) -> tf.Tensor:
        return tf.gather(variable.value, ids)

    return replaced(variable, _value=value, _maybe_autocast=autocast, sparse_read=gather)


@contextlib.contextmanager
def outside_of_scopes() -> Iterator[None]:
    """Suspends the current strategy, with its creators of variables and lookup tables, and its device."""
    graph = ops.get_default_graph()
    strategies, variables = graph._distribution_strategy_stack, graph._variable_creator_stack
    resources = graph._resource_creator_stack
    graph._distribution_strategy_stack, graph._variable_creator_stack = [], []
    graph._resource_creator_stack = collections.defaultdict(list)
    try:
        with tf.device(None):
            yield
    finally:
        graph._distribution_strategy_stack, graph._variable_creator_stack = strategies, variables
        graph._resource_creator_stack = resources
