"""The interface through which a feature takes part in the steps of a synchronous strategy."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any

import keras

from tfdist_ext._src.collectives.device_sums import Value
from tfdist_ext._src.step.keras import batch_statistics, longest_examples


class StepFeature:
    """A part of `SynchronousExtended.features`. All methods do nothing by default.

    Except for `request_storage`, they run while a step is traced.

    Attributes:
        divides_model: Whether no worker can run the model without the others.
        needs_early_sums: Whether gradients must be summed during backpropagation on any device, to free their memory.
    """

    divides_model = False
    needs_early_sums = False

    def request_storage(self, arguments: Mapping[str, Any]) -> None:
        """Marks the initial value among the arguments of a new variable, if this feature divides it."""

    def run(self, call: Callable[[Any], Any], arguments: Any, is_keras_step: bool) -> Any:
        """Encloses `strategy.run`. Returns `call(arguments)`; the arguments are a pair of a tuple and a dictionary."""
        return call(arguments)

    def on_replica(self) -> contextlib.AbstractContextManager[None]:
        """Returns a context for the user's code on one replica."""
        return contextlib.nullcontext()

    def final_gradients(
        self, gradients: Sequence[Value], variables: Sequence[keras.Variable]
    ) -> Sequence[Value]:
        """Returns what the optimizer receives, given this worker's parts of the summed gradients."""
        return gradients


class BatchStatistics(StepFeature):
    """Takes the moments of `BatchNormalization`, and the length that examples are padded to, from the global batch."""

    @contextlib.contextmanager
    def on_replica(self) -> Iterator[None]:
        """See `StepFeature`."""
        with batch_statistics.intercepting(), longest_examples.intercepting():
            yield


@contextlib.contextmanager
def on_replica(features: Iterable[StepFeature]) -> Iterator[None]:
    """Enters `on_replica` of all features."""
    with contextlib.ExitStack() as stack:
        for feature in features:
            stack.enter_context(feature.on_replica())
        yield
