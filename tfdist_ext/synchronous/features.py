"""The interface through which a feature takes part in the steps of a synchronous strategy."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any

import keras
import tensorflow as tf

from tfdist_ext.collectives.device_sums import Value


class StepFeature:
    """A part of `SynchronousExtended.features`. All methods do nothing by default, and run while a step is traced."""

    def run(self, call: Callable[[Any], Any], arguments: Any, is_keras_step: bool) -> Any:
        """Encloses `strategy.run`. Returns `call(arguments)`; the arguments are a pair of a tuple and a dictionary."""
        return call(arguments)

    def on_replica(self) -> contextlib.AbstractContextManager[None]:
        """Returns a context for the user's code on one replica."""
        return contextlib.nullcontext()

    def before_commit(self, sums: Sequence[Sequence[Value]]) -> list[tf.Tensor]:
        """Returns the tensors that a Keras step must have computed before it changes any variable."""
        return []

    def final_gradients(
        self, gradients: Sequence[Value], variables: Sequence[keras.Variable]
    ) -> Sequence[Value]:
        """Returns what the optimizer receives, given this worker's parts of the summed gradients."""
        return gradients


@contextlib.contextmanager
def on_replica(features: Iterable[StepFeature]) -> Iterator[None]:
    """Enters `on_replica` of all features."""
    with contextlib.ExitStack() as stack:
        for feature in features:
            stack.enter_context(feature.on_replica())
        yield
