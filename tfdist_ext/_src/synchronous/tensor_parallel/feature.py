"""The part of tensor parallelism in a step."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import keras

from tfdist_ext._src.collectives.device_sums import Value
from tfdist_ext._src.collectives.host_ops import HostCollectives
from tfdist_ext._src.synchronous.features import StepFeature
from tfdist_ext._src.synchronous.tensor_parallel import replicated_gradients, split_tensors


class TensorParallelism(StepFeature):
    """Builds only the gathers that a step needs, and keeps the weights that are not split identical.

    Args:
        host: The workers over which the layers are split.
    """

    def __init__(self, host: HostCollectives):
        self._host = host

    def run(self, call: Callable[[Any], Any], arguments: Any, is_keras_step: bool) -> Any:
        """See `StepFeature`."""
        return split_tensors.deferring_gathers(lambda: call(arguments))

    def final_gradients(
        self, gradients: Sequence[Value], variables: Sequence[keras.Variable]
    ) -> Sequence[Value]:
        """See `StepFeature`."""
        return replicated_gradients.from_first_worker(gradients, variables, self._host)
