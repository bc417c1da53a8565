"""Rejects the step of a custom loop whose gradients, summed over the cores, are not those of one device."""

from __future__ import annotations

import contextlib
import contextvars
import functools
from collections.abc import Callable, Iterator
from typing import Any

import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.step import replica_state
from tfdist_ext._src.step.analysis import dataflow, source_lines
from tfdist_ext._src.step.analysis.replica_scaling import Rules, When
from tfdist_ext._src.step.capture import Application
from tfdist_ext._src.synchronous.tpu import failures

_UNEQUAL = (
    "The function passed to `strategy.run` weights all cores equally, but they have different numbers of examples in "
    "this batch. Pass `drop_remainder=True` to `batch`, or pass the loss of each example and `global_batch_size` to "
    f"`tf.nn.compute_average_loss`. {failures.WAY_BACK}"
)
# The code of the function that is running.
_watched = contextvars.ContextVar[object]("watched", default=None)
# The code of those that are only right for equal parts. TensorFlow does not trace a function for each call.
_needs_equal_parts: set[object] = set()


@contextlib.contextmanager
def watching(function: Callable[..., Any], arguments: object) -> Iterator[None]:
    """Encloses a call of `strategy.run`, in which `check_application` applies and batch statistics are global."""
    _install()
    token = _watched.set(code := source_lines.code_of(function))
    try:
        with compat.intercepting_operations((compat.BATCH_MOMENTS,), _global_moments):
            yield
    finally:
        _watched.reset(token)
    if code in _needs_equal_parts:
        check_equal_parts(arguments)


@tf.autograph.experimental.do_not_convert
def check_equal_parts(arguments: object) -> None:
    """Asserts on the host, because a TPU ignores assertions, that all cores have the same number of examples."""
    batches = (one.values for one in tf.nest.flatten(arguments) if isinstance(one, compat.PerReplica))
    for parts in (one for one in batches if isinstance(one[0], tf.Tensor) and one[0].shape.rank):
        with tf.device("/device:CPU:0"):
            sizes = tf.stack([tf.shape(part)[0] for part in parts])
            tf.debugging.Assert(tf.reduce_min(sizes) == tf.reduce_max(sizes), [_UNEQUAL])
        return


def _global_moments(_: str, original: Callable[..., Any], arguments: dict[str, Any]) -> Any:
    if replica_state.current_replica() is not None:  # A Keras step.
        return original(**arguments)
    with compat.replaced(arguments["self"], synchronized=True):
        return original(**arguments)


def check_application(application: Application, num_cores: int) -> None:
    """Raises `ValueError` if the summed gradients of a watched step are certainly wrong."""
    if _watched.get() is None:
        return
    graph = tf.compat.v1.get_default_graph()
    operations, captured = graph.get_operations(), {inner.op for _, inner in graph.captures}
    # A step that is a `tf.function` has its own graph.
    kind = (
        "TPUReplicatedInput" if any(op.type == "TPUReplicatedInput" for op in operations) else "Placeholder"
    )
    inputs = (op.outputs[0] for op in operations if op.type == kind and op not in captured)
    flow = dataflow.Dataflow([tensor for tensor in inputs if tensor.dtype != tf.resource])
    for op in operations:
        if op.type in ("AllToAll", "CrossReplicaSum"):
            flow.note_collective(op.outputs, dataflow.COLLECTIVE, op.inputs[0])
    for message, when in Rules(num_cores, flow.num_examples).of_application(
        flow.nodes(list(application.gradients))
    ):
        if when is When.ALWAYS:
            raise ValueError(
                f"The function passed to `strategy.run` differs from one device. {message} {failures.WAY_BACK}"
            )
        if when is When.UNEQUAL:
            _needs_equal_parts.add(_watched.get())


@functools.cache
def _install() -> None:
    def wrap(original: Callable[..., Any]) -> Callable[..., Any]:
        def gradient(
            tape: tf.GradientTape,
            target: Any,
            sources: Any,
            output_gradients: Any = None,
            *args: Any,
            **kwargs: Any,
        ) -> Any:
            found = original(tape, target, sources, output_gradients, *args, **kwargs)
            if _watched.get() is not None:
                dataflow.note_traced_tape(target, sources, found, output_gradients)
            return found

        return tf.autograph.experimental.do_not_convert(gradient)

    compat.replace(tf.GradientTape, "gradient", wrap, layer=1)
