"""Compiles the forward and backward pass of a replica with XLA. Collectives and the update stay outside."""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any

import keras
import tensorflow as tf
from absl import logging

from tfdist_ext import compat
from tfdist_ext.collectives import watchdog
from tfdist_ext.keras_seams.hooks import is_synchronous

_Compute = Callable[[], list[Any]]


def install() -> None:
    """Lifts Keras' restrictions on `jit_compile` under a strategy."""
    compat.replace_property(compat.TensorFlowTrainer, "jit_compile", _allowing_replicas)
    compat.replace(compat.TensorFlowTrainer, "_resolve_auto_jit_compile", _auto_as_without_strategy)


def _num_devices(model: keras.Model) -> int:
    """Returns the number of devices of a model under one of our synchronous strategies, else 0."""
    strategy = compat.strategy_of(model)
    if not is_synchronous(strategy):
        return 0
    return strategy.num_replicas_in_sync * strategy.extended.groups.layout.workers_per_copy


def _allowing_replicas(original: property) -> property:
    def assign(model: keras.Model, value: bool) -> None:
        if _num_devices(model) > 1:
            compat.without_strategy(model, functools.partial(original.__set__, model, value))
        else:
            original.__set__(model, value)

    return property(lambda model: original.__get__(model), assign)


def _auto_as_without_strategy(original: Callable[[keras.Model], bool]) -> Callable[[keras.Model], bool]:
    def resolve(self: keras.Model) -> bool:
        return (
            compat.without_strategy(self, lambda: original(self))
            if _num_devices(self) == 1
            else original(self)
        )

    return resolve


def is_requested(model: keras.Model) -> bool:
    """Returns whether the step that is being traced should be compiled."""
    return bool(model.jit_compile) and not tf.executing_eagerly()


def compiled(model: keras.Model, compute: _Compute) -> list[Any]:
    """Runs a computation without collectives, as one XLA program if the model asks for that."""
    if not is_requested(model):
        return compute()
    function = tf.function(compute, jit_compile=True, autograph=False).get_concrete_function()
    unsupported = compat.operations_without_xla_kernel(function.graph)
    if not unsupported:
        return function()
    logging.log_first_n(
        logging.WARNING,
        "XLA cannot compile %s in model `%s`, so only the operations around it are compiled. Only speed is affected. "
        "Move that code into the input pipeline, or pass `jit_compile=False`.",
        *(1, ", ".join(unsupported), model.name),
    )
    return clustered(model, compute)


def clustered(model: keras.Model, compute: _Compute) -> list[Any]:
    """Runs a computation, and lets XLA compile the parts between its collectives if the model asks for that."""
    if not is_requested(model):
        return compute()
    graph = tf.compat.v1.get_default_graph()
    first = len(graph.get_operations())
    results = compute()
    for op in graph.get_operations()[first:]:
        if watchdog.NAME_SCOPE in op.name:
            continue  # In one cluster, a collective would count as started only once it has finished.
        has_lists = any(tensor.dtype == tf.variant for tensor in (*op.inputs, *op.outputs))
        if not has_lists and not op.type.startswith(("Collective", "Nccl", "PyFunc", "Placeholder")):
            compat.mark_for_xla(op)
    return results
