"""Reads a sharded weight whole: at once, or through the gathers of the step that is being traced."""

from __future__ import annotations

import contextlib
import contextvars

import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.step import cells
from tfdist_ext._src.synchronous.fully_sharded import gathers
from tfdist_ext._src.synchronous.fully_sharded.step_gathers import StepGathers

current_step: contextvars.ContextVar[StepGathers | None] = contextvars.ContextVar("step", default=None)
# The contexts that are exited when the replica has finished its part of the step.
current_traces: contextvars.ContextVar[contextlib.ExitStack | None] = contextvars.ContextVar(
    "traces", default=None
)


def read(weight: gathers.Weight) -> tf.Tensor:
    """Returns the whole value of a weight, without a gradient. Runs on every worker."""
    step, traces = current_step.get(), current_traces.get()
    if step is None or tf.executing_eagerly():
        return gathers.gather_now(weight)
    if traces is not None and cells.inner_graphs(step.graph):
        # The next call of this function may follow an update, or run under another tape.
        traces.enter_context(compat.tracing_inner_functions_anew())
    return step.stand_in(weight)
