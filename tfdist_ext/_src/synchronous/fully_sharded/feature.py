"""Connects fully sharded weights to the steps of a synchronous strategy."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.collectives.host_ops import HostCollectives
from tfdist_ext._src.synchronous.features import StepFeature
from tfdist_ext._src.synchronous.fully_sharded.reading import current_step, current_traces
from tfdist_ext._src.synchronous.fully_sharded.step_gathers import StepGathers
from tfdist_ext._src.synchronous.fully_sharded.variable import request_sharding


class WeightSharding(StepFeature):
    """Inserts the gathers into each traced step. It encloses all features that add to the graph.

    Args:
        host: The collectives of the data-parallel workers.
    """

    divides_model = needs_early_sums = True

    def __init__(self, host: HostCollectives):
        self._host = host

    def request_storage(self, arguments: Mapping[str, Any]) -> None:
        """See `StepFeature`."""
        request_sharding(arguments, self._host)

    def run(self, call: Callable[[Any], Any], arguments: Any, is_keras_step: bool) -> Any:
        """See `StepFeature`."""
        if tf.executing_eagerly():
            return call(arguments)
        step = StepGathers(self._host, arguments)
        token = current_step.set(step)
        try:
            results = call(arguments)
        finally:
            current_step.reset(token)
        step.insert(results)
        return results

    @contextlib.contextmanager
    def on_replica(self) -> Iterator[None]:
        """See `StepFeature`. A nested function must not reuse a trace that has other values of the weights."""
        with contextlib.ExitStack() as stack:
            if not tf.executing_eagerly():
                stack.enter_context(compat.tracing_inner_functions_anew())
                stack.callback(current_traces.reset, current_traces.set(stack))
            yield
