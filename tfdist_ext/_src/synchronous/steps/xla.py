"""Compiles each replica's forward and backward pass with XLA, and on GPUs its commit. Collectives stay outside."""

from __future__ import annotations

import contextlib
import contextvars
import functools
import warnings
from collections.abc import Callable, Iterator
from typing import Any, TypeVar

import keras
import tensorflow as tf
from absl import logging

from tfdist_ext._src.base import compat
from tfdist_ext._src.base.graph_walk import computed_slices
from tfdist_ext._src.collectives import watchdog
from tfdist_ext._src.sharding import ids
from tfdist_ext._src.step.keras.draws import compiling
from tfdist_ext._src.step.keras.hooks import is_synchronous
from tfdist_ext._src.synchronous import local_devices

_Compute = Callable[[], list[Any]]
_Result = TypeVar("_Result")
_RANDOM_OR_UNSUPPORTED = ("Random", "Shuffle", "Multinomial", "TruncatedNormal", "VariableShape")
_UNCLUSTERED = "unclustered"
_compiles_commit = contextvars.ContextVar("compiles_commit", default=False)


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


def _is_on_gpus(model: keras.Model) -> bool:
    return local_devices.num_gpus_among(model.distribute_strategy.extended.worker_devices) > 0


def _allowing_replicas(original: property) -> property:
    def assign(model: keras.Model, value: bool) -> None:
        if value and _num_devices(model) and not compat.has_xla_for_cpus():
            warnings.warn(
                f"`tensorflow-tpu` has no XLA for CPUs, so model `{model.name}` runs with `jit_compile=False`, which "
                "changes its random numbers. To compile it, install `tensorflow` instead.",
                stacklevel=2,
            )
            value = False
        if _num_devices(model) > 1:
            compat.without_strategy(model, functools.partial(original.__set__, model, value))
        else:
            original.__set__(model, value)

    return property(lambda model: original.__get__(model), assign)


def _auto_as_without_strategy(original: Callable[[keras.Model], bool]) -> Callable[[keras.Model], bool]:
    def resolve(self: keras.Model) -> bool:
        count = _num_devices(self)
        if (count == 1 and compat.has_xla_for_cpus()) or (count and _is_on_gpus(self)):
            return compat.without_strategy(self, lambda: original(self))
        return original(self)

    return resolve


def is_requested(model: keras.Model) -> bool:
    """Returns whether the step that is being traced should be compiled."""
    return bool(model.jit_compile) and not tf.executing_eagerly()


def on_the_only_device(model: keras.Model, function: Callable[[Any], Any]) -> Callable[[Any], Any]:
    """Moves a step that Keras compiles as a whole, and would run on the first device, to that of the one replica."""
    (device,) = model.distribute_strategy.extended.worker_devices
    if not model.jit_compile or local_devices.short_names([device]) == ["GPU:0"]:
        return function

    def run(iterator: Any) -> Any:
        with tf.device(device):
            return function(iterator)

    return run


def compiled(model: keras.Model, compute: _Compute) -> list[Any]:
    """Runs a computation without collectives, as one XLA program if the model asks for that."""
    if not is_requested(model):
        return compute()
    checks: list[ids.Check] = []

    def compute_and_check() -> tuple[list[Any], list[tuple[tf.Tensor, tf.Tensor]]]:
        with ids.deferring(checks):
            return compute(), [verdict for _, verdict in checks]

    function, obstacles = _trace(compute_and_check)
    if not obstacles:
        results, verdicts = function()
        assertions = [ids.assertion(table, *one) for (table, _), one in zip(checks, verdicts, strict=True)]
        with tf.control_dependencies(assertions):
            return tf.nest.map_structure(tf.identity, results, expand_composites=True) if checks else results
    logging.log_first_n(
        logging.WARNING,
        "XLA cannot compile %s in model `%s`, so only the operations around it are compiled, which is slower. "
        "Create all variables in the strategy's scope and move other such code into the input pipeline. Or pass "
        "`jit_compile=False`, which also changes the random numbers.",
        *(1, ", ".join(obstacles), model.name),
    )
    return clustered(model, compute)


def clustered(model: keras.Model, compute: _Compute) -> list[Any]:
    """Runs a computation, and lets XLA compile the parts between its collectives if the model asks for that."""
    if not is_requested(model):
        return compute()
    graph = tf.compat.v1.get_default_graph()
    first = len(graph.get_operations())
    with compiling.with_xla():
        results = compute()
    operations, is_on_gpus = graph.get_operations()[first:], _is_on_gpus(model)
    for op in set(operations) - computed_slices(operations):
        if (
            is_on_gpus and "CPU" in op.device
        ):  # A cluster would move it to the GPU, with any table that it reads.
            continue
        # In one cluster with the watchdog, a collective would count as started only once it has finished.
        if watchdog.NAME_SCOPE in op.name or _UNCLUSTERED in op.name:
            continue
        # In a cluster, a stateful draw would ignore its seed.
        if any(part in op.type for part in _RANDOM_OR_UNSUPPORTED):
            continue
        has_lists = any(tensor.dtype == tf.variant for tensor in (*op.inputs, *op.outputs))
        if not has_lists and not op.type.startswith(
            ("Collective", "Nccl", "PyFunc", "Placeholder", "Assert")
        ):
            compat.mark_for_xla(op)
    return results


def in_step_of(model: keras.Model) -> contextlib.AbstractContextManager[None]:
    """Lets `compiled_commit` compile if the model's step is compiled for GPUs."""
    return _compiling_commit(is_requested(model) and _is_on_gpus(model))


def uncompiled_commit() -> contextlib.AbstractContextManager[None]:
    """Returns a context in which `compiled_commit` does not compile."""
    return _compiling_commit(False)


@contextlib.contextmanager
def _compiling_commit(compiles: bool) -> Iterator[None]:
    token = _compiles_commit.set(compiles)
    try:
        yield
    finally:
        _compiles_commit.reset(token)


def compiles_commit() -> bool:
    """Returns whether `compiled_commit` would try to compile."""
    return _compiles_commit.get()


def outside_of_clusters() -> contextlib.AbstractContextManager[object]:
    """Returns a context for sums and updates in the middle of a step, which `compiled_commit` compiles instead."""
    return tf.name_scope(_UNCLUSTERED) if compiles_commit() else contextlib.nullcontext()


def compiled_commit(commit: Callable[[], _Result], otherwise: Callable[[], _Result] | None = None) -> _Result:
    """Runs a part of a replica's commit as one XLA program if possible, and else runs `otherwise`, or it, uncompiled.

    Clusters are not an option here: they can differ between replicas, and with them the rounding.
    """
    if compiles_commit():
        function, obstacles = _trace(commit)
        if not obstacles:
            return function()
        logging.info("A part of the update runs without XLA, which cannot compile %s.", ", ".join(obstacles))
    return (otherwise or commit)()


def _trace(compute: Callable[[], Any]) -> tuple[Any, list[str]]:
    """Returns a computation as an XLA function for the current device, and what keeps XLA from compiling it."""
    function = tf.function(compute, jit_compile=True, autograph=False).get_concrete_function()
    handles = [tensor for tensor in function.graph.external_captures if tensor.dtype == tf.resource]
    here, *places = local_devices.short_names([tf.constant(0).device, *(handle.device for handle in handles)])
    elsewhere = sorted({f"a variable on {place}" for place in places if here and place and place != here})
    return function, compat.operations_without_xla_kernel(function.graph) or elsewhere
