"""What `fit`, `evaluate` and `predict` do on a TPU."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import keras
import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.base.contracts import batch_spec_of
from tfdist_ext._src.step.capture import Application
from tfdist_ext._src.step.cores import Cores
from tfdist_ext._src.step.keras import batching, building, differences, row_states
from tfdist_ext._src.step.loop.epochs import Epochs
from tfdist_ext._src.step.loop.loop import Loop
from tfdist_ext._src.step.loop.participant import Participant
from tfdist_ext._src.step.replica_state import ReplicaState
from tfdist_ext._src.synchronous.tpu import custom_loops, failures, gradient_sums, host_batches
from tfdist_ext._src.synchronous.tpu.programs import Programs


class TPUHooks:
    """The `KerasHooks` of a TPU strategy."""

    takes_data_of_no_strategy = False
    process_group = None

    def __init__(self, strategy: tf.distribute.TPUStrategy):
        self._strategy = strategy

    def train_function(self, model: keras.Model) -> Callable[[Any], Any]:
        """See `KerasHooks`."""
        return Programs(model, "train_step").run_steps

    def test_function(self, model: keras.Model) -> Callable[[Any], Any]:
        """See `KerasHooks`."""
        return Programs(model, "test_step").run_steps

    def predict_function(self, model: keras.Model) -> Callable[[Any], Any]:
        """See `KerasHooks`."""
        row_states.check(model, self._strategy)
        return Programs(model, "predict_step").predict

    def build(self, model: keras.Model, iterator: Epochs | None, data_batch: Any) -> None:
        """See `KerasHooks`."""
        row_states.check(model, self._strategy)
        if iterator is not None:
            data_batch = host_batches.spec_of(batch_spec_of(iterator.dataset))
            batching.check_batched(model, data_batch)
        building.build(model, self._strategy, data_batch)
        compat.allow_unfreezing(model)

    def check_compiled(self, model: keras.Model) -> None:
        """See `KerasHooks`."""
        if model.run_eagerly:
            raise failures.unsupported(
                model, "it has `run_eagerly=True`", "Remove that argument of `compile`."
            )

    def participants(self, loop: Loop) -> list[Participant]:
        """See `KerasHooks`."""
        failures.check_layout(self._strategy)
        return [host_batches.HostInput(), differences.Reporter(loop.model)]

    def timers(self, model: keras.Model) -> list[Participant]:
        """See `KerasHooks`."""
        return []

    def is_outside_of_replicas(self) -> bool:
        """See `KerasHooks`."""
        is_on_host = not (compat.in_replica_update_context() or compat.is_compiling())
        return is_on_host and tf.distribute.in_cross_replica_context()

    def apply(
        self, optimizer: keras.Optimizer, gradients: Sequence[Any], variables: Any, method: str
    ) -> None:
        """See `KerasHooks`."""
        raise NotImplementedError(
            f"`{optimizer.name}` was called outside of a step, which is unsupported on a TPU. Move that code into the "
            "model's `train_step` and call `fit`, or pass it to `strategy.run` in a `tf.function`."
        )

    def apply_in_replica(self, replica: ReplicaState, application: Application) -> None:
        """See `KerasHooks`."""
        application.check_gradients()
        custom_loops.check_application(application, replica.num_replicas)
        gradient_sums.apply(
            replica, Cores(replica.index, replica.num_replicas), application, application.gradients
        )

    def stream_of_replica(self, local_replica: int) -> int | tf.Tensor:
        """See `KerasHooks`."""
        return tf.distribute.get_replica_context().replica_id_in_sync_group
