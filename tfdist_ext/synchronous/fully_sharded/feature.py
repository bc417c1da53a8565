"""Connects fully sharded weights to the steps of a synchronous strategy."""

from __future__ import annotations

import contextlib
import contextvars
from collections.abc import Callable, Iterator
from typing import Any

import tensorflow as tf

from tfdist_ext import compat
from tfdist_ext.collectives.host_ops import HostCollectives
from tfdist_ext.step import cells
from tfdist_ext.synchronous.features import StepFeature
from tfdist_ext.synchronous.fully_sharded import gathers
from tfdist_ext.synchronous.fully_sharded.step_gathers import StepGathers

_step: contextvars.ContextVar[StepGathers | None] = contextvars.ContextVar("step", default=None)
_traces: contextvars.ContextVar[contextlib.ExitStack | None] = contextvars.ContextVar("traces", default=None)


class WeightSharding(StepFeature):
    """Inserts the gathers into each traced step. It is the outermost feature, so that it sees the final graph.

    Args:
        host: The collectives of the data-parallel workers.
    """

    def __init__(self, host: HostCollectives):
        self._host = host

    def run(self, call: Callable[[Any], Any], arguments: Any, is_keras_step: bool) -> Any:
        """See `StepFeature`."""
        if tf.executing_eagerly():
            return call(arguments)
        step = StepGathers(self._host, arguments)
        token = _step.set(step)
        try:
            results = call(arguments)
        finally:
            _step.reset(token)
        step.insert(results)
        return results

    @contextlib.contextmanager
    def on_replica(self) -> Iterator[None]:
        """See `StepFeature`. A nested function must not reuse a trace that has other values of the weights."""
        with contextlib.ExitStack() as stack:
            if not tf.executing_eagerly():
                stack.enter_context(compat.tracing_inner_functions_anew())
                stack.callback(_traces.reset, _traces.set(stack))
            yield


def read(weight: gathers.Weight) -> tf.Tensor:
    """Returns the whole value of a weight, without a gradient. Runs on every worker."""
    step, traces = _step.get(), _traces.get()
    if step is None or tf.executing_eagerly():
        return gathers.gather_now(weight)
    if traces is not None and cells.inner_graphs(step.graph):
        # The next call of this function may follow an update, or run under another tape.
        traces.enter_context(compat.tracing_inner_functions_anew())
    return step.stand_in(weight)
