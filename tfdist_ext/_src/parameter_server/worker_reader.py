"""The epochs of a loop whose input is read by the workers. An epoch ends when nothing of it is left to apply."""

from __future__ import annotations

import contextlib
import math
from collections.abc import Iterator
from typing import Any

from tfdist_ext._src.base import compat, errors
from tfdist_ext._src.parameter_server import chief_input, drivers, policy_choice
from tfdist_ext._src.parameter_server.data.worker_dataset import WorkerDataset
from tfdist_ext._src.parameter_server.data.worker_iterator import WorkerIterator
from tfdist_ext._src.parameter_server.engine.driver import Driver
from tfdist_ext._src.parameter_server.engine.leases_of_pass import leases_of
from tfdist_ext._src.parameter_server.executions.driver import ExecutionDriver
from tfdist_ext._src.parameter_server.step_functions import PredictedBatch
from tfdist_ext._src.parameter_server.update_policies.policies import BoundedStaleness, Synchronous
from tfdist_ext._src.step.loop import batch_hooks
from tfdist_ext._src.step.loop import loop as loops
from tfdist_ext._src.step.loop.epochs import Epochs, Execution, Reader


class WorkerReader(Reader):
    """Hands Keras a `WorkerIterator`, from which the step functions get the workers' results."""

    _pass: WorkerIterator | None = None

    def create_dataset(self, epochs: Epochs) -> Any:
        """See `Reader`."""
        sliced = chief_input.slice_arrays(_current(), epochs.data_adapter)
        return super().create_dataset(epochs) if sliced is None else sliced

    def attach(self, epochs: Epochs) -> None:
        """See `Reader`."""
        if isinstance(epochs.dataset, WorkerDataset):
            if type(epochs.data_adapter) is compat.KerasArrayDataAdapter:
                # Otherwise workers find the end by a step that fails, which TensorFlow logs as aborted.
                epochs.dataset.set_length(epochs.data_adapter.num_batches)
            epochs.dataset.skips_odd_passes = bool(
                not epochs.steps_per_epoch and epochs.data_adapter.num_batches
            )
            _current().on_success.callback(epochs.dataset.open_unread_passes)

    def abandon(self) -> None:
        """Ends the epoch after an error, without dropping a batch.

        The garbage collector would end it at any time, even while another function is being traced.
        """
        data = self._pass
        if data is not None and isinstance(data.source, (Driver, ExecutionDriver)):
            if data.source.is_open_on(data):
                with contextlib.suppress(errors.ParameterServerLostError):
                    data.source.leave()

    def executions(self, epochs: Epochs) -> Iterator[Execution]:
        """See `Reader`."""
        if isinstance(epochs.dataset, WorkerDataset):
            return self._executions(epochs)
        return super().executions(epochs)

    def num_steps(self, epochs: Epochs) -> int | None:
        """See `Reader`. In `fit`, a step is an update and not a batch."""
        if epochs.steps_per_epoch or not isinstance(epochs.dataset, WorkerDataset):
            return super().num_steps(epochs)
        return _num_updates(epochs.dataset) if _current().kind == "fit" else epochs.dataset.num_batches

    def _executions(self, epochs: Epochs) -> Iterator[Execution]:
        adapter, limit, size = epochs.data_adapter, epochs.steps_per_epoch, epochs.steps_per_execution
        adapter.on_epoch_begin()
        data = epochs.open_pass
        if data is None or not limit or not _has_unread(data, adapter.num_batches):
            data = epochs.open_pass = iter(epochs.passes())
        self._pass = data
        step = first = epochs.first_step
        # As on one device, the last execution is not cut short.
        data.max_steps = None if limit is None else math.ceil((limit - first) / size) * size
        data.expected_batches = adapter.num_batches
        data.next_for_keras = _next_predicted if _current().kind == "predict" else None
        data.waits_for_callbacks = _waits_for_callbacks(_current())

        def has_next() -> bool:
            if not data.waits_for_callbacks:
                return data.source.has_next(data)
            # As on one device, a pass of unknown length ends with a step that finds no data.
            return not adapter.num_batches or _has_unread(data, adapter.num_batches)

        try:
            while (limit is None or step < limit) and (step == first or has_next()):
                if data.waits_for_callbacks:
                    epochs.set_steps_seen(step + size)
                yield step, step + size - 1, data
                step += size
        finally:
            if data.source is not None:
                data.source.close(data)
        if limit and step < limit:
            epochs.warn_of_early_end()
        if not limit and adapter.num_batches:
            # Keras opens an iterator here that it never reads, and a dataset that reshuffles counts it.
            iter(epochs.passes())
        elif limit and (length := adapter.num_batches) and (step >= length or not _has_unread(data, length)):
            epochs.open_pass = iter(epochs.passes())  # As in Keras, also after the last epoch.
        epochs.batches_per_pass = epochs.batches_per_pass or step
        adapter.on_epoch_end()


def _current() -> loops.Loop:
    loop = loops.current()
    assert loop is not None
    return loop


def _waits_for_callbacks(loop: loops.Loop) -> bool:
    """Returns whether steps must see what callbacks assign between them, because the policy allows no staleness."""
    strategy: Any = loop.strategy
    return (
        loop.kind == "fit"
        and not drivers.training_options(strategy, strategy.update_policy)["may_be_stale"]
        and batch_hooks.may_intervene(loop.model, "fit")
    )


def _has_unread(data: WorkerIterator, length: int | None) -> bool:
    """Returns whether a pass has batches left. Keras knows the length of arrays before a worker sees their end."""
    if data.leases_state() is None:
        return True
    leases = leases_of(data)
    return leases.has_unread and (not length or leases.num_applied + leases.num_dropped < length)


def _num_updates(data: WorkerDataset) -> int | None:
    """Returns the updates of one pass, or None if that depends on the speed of the workers."""
    if data.num_batches is None:
        return None
    strategy, policy = data.strategy, data.strategy.update_policy
    if policy_choice.divides_batch(policy):
        return data.num_batches
    if isinstance(policy, Synchronous):
        return max(data.lengths) if policy.num_backup_workers == 0 else None
    if isinstance(policy, BoundedStaleness):
        if policy.merges or (policy.late == "drop" and not strategy.requeue_dropped):
            return None
    lengths = [data.num_batches] if data.is_pool else data.lengths
    return sum(math.ceil(length / strategy.push_every_steps) for length in lengths)


def _next_predicted(data: WorkerIterator) -> PredictedBatch:
    """Returns what Keras' `predict` receives for `next(iterator)`; raises `StopIteration` at the end."""
    return PredictedBatch(_current().model.predict_function.next_result(data))
