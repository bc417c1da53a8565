"""Runs a custom loss or metric method on the arguments of all replicas, while the forward pass stays distributed."""

from __future__ import annotations

import contextlib
import functools
import inspect
from collections.abc import Callable, Hashable, Iterator
from typing import Any

import keras
import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.step import reach, replica_state
from tfdist_ext._src.step.analysis import call_sites, planning
from tfdist_ext._src.step.analysis import trace as trace_lib
from tfdist_ext._src.step.analysis.values import Rows, Shared, Value
from tfdist_ext._src.step.analysis.verdict import Verdict
from tfdist_ext._src.step.keras import known_code, replica_collectives

_Function = Callable[..., Any]


def _methods(model: keras.Model) -> Iterator[tuple[object, str]]:
    """Yields the user-defined methods that may compute a loss or a metric."""
    for name in dir(type(model)):
        is_hook = name in ("compute_loss", "compute_metrics") or not hasattr(keras.Model, name)
        if is_hook and inspect.isfunction(inspect.getattr_static(model, name)):
            yield model, name
    yield from ((layer, "call") for layer in compat.layers_of(model, include_self=False))
    yield from ((metric, "update_state") for metric in known_code.metrics_of(model))


@contextlib.contextmanager
def intercepting(model: keras.Model | None, verdict: Verdict | None = None) -> Iterator[None]:
    """Intercepts the methods whose arguments a verdict gathers; without a verdict, all candidates."""
    with contextlib.ExitStack() as stack:
        if model is not None and (verdict is None or verdict.gathered):
            for owner, name in _methods(model):
                method = getattr(owner, name)
                if not known_code.is_known(method):
                    stack.enter_context(compat.replaced(owner, **{name: _intercepted(owner, name, method)}))
        yield


def _intercepted(owner: object, name: str, method: _Function) -> _Function:
    @tf.autograph.experimental.do_not_convert
    @functools.wraps(method)
    def call(*args: Any, **kwargs: Any) -> Any:
        sites, trace = call_sites.current(), trace_lib.current()
        site = None if sites is None else sites.next((id(owner), name))
        if site is not None and trace is not None:
            return _record(trace, site, method, args, kwargs)
        used, replica = call_sites.verdict().gathered.get(site), replica_state.distributed_replica()
        if used is not None and replica is not None:
            args, kwargs = map_tensors(
                lambda index, tensor: (
                    replica_collectives.gathered_batch(replica, tensor) if index in used else tensor
                ),
                (args, kwargs),
            )
        return method(*args, **kwargs)

    return call


def map_tensors(function: Callable[[Hashable, tf.Tensor], tf.Tensor], structure: Any) -> Any:
    """Maps the dense tensors of a structure, and the masks and logits that Keras attaches, with a key for each."""

    def mapped(index: int, leaf: object) -> object:
        if not isinstance(leaf, tf.Tensor) or leaf.shape.rank == 0:
            return leaf
        attached = compat.attachments_of(leaf)
        result = function(index, leaf)
        if attached:
            result = tf.identity(result) if result is leaf else result
            compat.attach(result, {name: function((index, name), value) for name, value in attached.items()})
        return result

    leaves = tf.nest.flatten(structure)
    return tf.nest.pack_sequence_as(structure, [mapped(*pair) for pair in enumerate(leaves)])


def _record(trace: trace_lib.Trace, site: Hashable, method: _Function, args: Any, kwargs: Any) -> Any:
    arguments: dict[Hashable, tf.Tensor] = {}

    def annotation(key: Hashable, value: Value) -> Value:
        is_batch = planning.is_batch(value) and isinstance(value, Rows) and value.layout.selection is None
        if site not in trace.verdict.gathered or not is_batch or not arguments[key].consumers():
            return value
        trace.verdict.gathered[site].append(key)
        return Shared()

    def mark(key: Hashable, tensor: tf.Tensor) -> tf.Tensor:
        arguments[key] = trace.annotate(tf.identity(tensor), functools.partial(annotation, key))
        return arguments[key]

    given, marked = (args, kwargs), map_tensors(mark, (args, kwargs))
    before = tf.nest.flatten(marked)
    first = trace.graph.version
    result = method(*marked[0], **marked[1])
    if list(map(id, before)) != list(map(id, tf.nest.flatten(marked))):
        _copy_changes(marked, given)
    elif all(
        tensor.shape.rank in (0, 1) for tensor in trace_lib.tensors_in(result)
    ):  # Reduced or per example.
        # If no argument is an output of the model, every replica would repeat the whole forward pass.
        operations = [
            op for tensor in arguments.values() if tensor.consumers() for op in reach.sources(tensor)
        ]
        if any(tensor.dtype == tf.resource for op in operations for tensor in op.inputs):
            trace.regions.append(trace_lib.Region(site, set(trace.graph.get_operations()[first:])))
    return result


def _copy_changes(copy: Any, original: Any) -> None:
    """Passes on what a method changed in the lists and dictionaries of its arguments."""
    if isinstance(original, dict) and original is not copy:
        for key in original.keys() & copy.keys():
            _copy_changes(copy[key], original[key])
        original.clear()
        original.update(copy)
    elif isinstance(original, list):
        original[:] = copy
    elif isinstance(original, tuple):
        for pair in zip(copy, original, strict=False):
            _copy_changes(*pair)
