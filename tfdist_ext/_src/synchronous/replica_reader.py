"""How a Keras loop reads its input under a synchronous strategy."""

from __future__ import annotations

import functools
import inspect
import math
from collections.abc import Iterator
from typing import Any

import tensorflow as tf
from absl import logging

from tfdist_ext._src.base import compat, events
from tfdist_ext._src.base.contracts import position_of
from tfdist_ext._src.data.replicas import array_batches, local_passes, sharded_py_dataset
from tfdist_ext._src.data.replicas.array_batches import ArrayBatches
from tfdist_ext._src.data.replicas.distributed_dataset import SAVES_ITERATOR, DistributedDataset
from tfdist_ext._src.data.replicas.divisions import LiveShares
from tfdist_ext._src.step.keras import difference_causes, known_code
from tfdist_ext._src.step.loop import loop as loops
from tfdist_ext._src.step.loop.epochs import Epochs, Execution, Reader
from tfdist_ext._src.synchronous.generator_position import GeneratorPosition

# An epoch that covers the data this many times gets a warning.
_LONG_EPOCH = 1.5
# Larger batches are worth copying to GPUs ahead of the step, if there are more than two.
_PREFETCHED_BYTES = 1 << 20


class ReplicaReader(Reader):
    """Divides the loading of a `PyDataset`, chooses prefetching, and reads epochs of varying length to their end."""

    def __init__(self, strategy: tf.distribute.Strategy, trains: bool, slices_arrays: bool):
        self._strategy, self._trains, self._slices_arrays = strategy, trains, slices_arrays
        self._sharded: sharded_py_dataset.ShardedPyDataset | None = None
        self._generator: GeneratorPosition | None = None
        self._aligns_after_loop = False

    def prepare(self, arguments: dict[str, Any]) -> None:
        """See `Reader`."""
        self._slices_arrays &= not arguments.get("shuffle")
        # Keras rejects these arguments for a `PyDataset`, but would ignore them for an adapter.
        is_valid = arguments.get("y") is None and arguments.get("sample_weight") is None
        if is_valid and sharded_py_dataset.is_requested(arguments.get("x"), self._strategy):
            self._sharded = arguments["x"] = sharded_py_dataset.ShardedPyDataset(
                arguments["x"], self._strategy, arguments.get("class_weight"), arguments.get("shuffle", False)
            )

    def create_dataset(self, epochs: Epochs) -> Any:
        """See `Reader`."""
        adapter, loop, sliced = epochs.data_adapter, loops.current(), None
        epochs.shares = self._strategy.extended.pacing.new_input(trains=self._trains)
        if type(adapter) is compat.KerasArrayDataAdapter:
            sliced = (compat.arrays_of(adapter), int(adapter.batch_size)) if self._slices_arrays else None
        elif not self._slices_arrays or (sliced := array_batches.sliced_by(epochs.given)) is None:
            return super().create_dataset(epochs)
        pipeline = functools.partial(_pipeline_of_arrays, self._strategy, adapter, epochs.shares)
        if sliced is None or not ArrayBatches.accepts(sliced[0]):
            return pipeline()
        # Like Keras' dataset, validation data keeps the values that it had at first.
        arrays = ArrayBatches(*sliced, pipeline, copies=bool(loop and loop.kind == "fit"))
        is_large = arrays.bytes_per_batch > _PREFETCHED_BYTES and arrays.num_batches > 2
        if is_large and self._strategy.extended.prefetches_to_devices:
            return pipeline()
        # `keras.distribution` can make the adapter shard.
        return arrays if arrays.num_batches == adapter.num_batches else pipeline()

    def attach(self, epochs: Epochs) -> None:
        """See `Reader`. Prefetches to devices if Keras distributed the input, unless the iterator is saved."""
        if isinstance(epochs.dataset, DistributedDataset):
            position = position_of(epochs.given)
            is_own = epochs.dataset is not (epochs.given if position is None else position.plain)
            if is_own or epochs.may_save_iterator:
                epochs.dataset.fetch_to_device = not epochs.may_save_iterator
            if epochs.shares is not None and (reason := self._why_even(epochs, is_own)):
                epochs.shares.keep_even(reason)
            if epochs.shares is not None and is_own:
                epochs.dataset.follow(epochs.shares)
        if self._sharded is not None and epochs.steps_per_epoch and epochs.steps_per_epoch > 0:
            num_executions = math.ceil(epochs.steps_per_epoch / epochs.steps_per_execution)
            self._sharded.batches_per_epoch = num_executions * epochs.steps_per_execution
        extended = self._strategy.extended
        if self._trains and extended.num_workers > 1 and isinstance(epochs.dataset, DistributedDataset):
            difference_causes.note_sharding(epochs.dataset.sharding.policy)
        if inspect.isgenerator(epochs.given) and extended.num_workers > 1 and not extended.regroups:
            self._generator = GeneratorPosition(epochs.data_adapter, extended.process_group)

    def _why_even(self, epochs: Epochs, is_own: bool) -> str | None:
        if not is_own:
            return "the program has distributed the dataset"
        if epochs.may_save_iterator:
            return SAVES_ITERATOR
        # Such a step learns the static batch size only from even parts.
        loop, method = loops.current(), "train_step" if self._trains else "test_step"
        is_whole = loop is not None and known_code.declared_reduction(loop.model, method) == "global"
        return "one replica computes the whole batch" if is_whole else None

    def executions(self, epochs: Epochs) -> Iterator[Execution]:
        """See `Reader`."""
        if isinstance(epochs.dataset, DistributedDataset) and epochs.dataset.length_varies:
            # Keras would end this epoch after as many steps as the first one had.
            epochs.batches_per_pass = epochs.data_adapter.num_batches
        if self._generator is not None and not self._aligns_after_loop and (loop := loops.current()):
            self._aligns_after_loop = True
            loop.on_success.callback(self._align, self._generator)
        return super().executions(epochs)

    def _align(self, generator: GeneratorPosition) -> None:
        self._aligns_after_loop = False
        generator.align()


def _pipeline_of_arrays(strategy: tf.distribute.Strategy, adapter: Any, shares: LiveShares | None) -> Any:
    # With the length, workers need not tell each other for every batch who still has data.
    dataset = adapter.get_tf_dataset()
    if adapter.num_batches:
        local_passes.declare_length(dataset, adapter.num_batches)
    options = tf.distribute.InputOptions(experimental_fetch_to_device=True)
    distributed = strategy.experimental_distribute_dataset(dataset, options)
    if shares is not None and isinstance(distributed, DistributedDataset):
        distributed.follow(shares)
    return distributed


def batch_size_of(epochs: Epochs) -> int | None:
    """Returns the size of a global batch as far as the input declares it, without reading any."""
    if isinstance(epochs.data_adapter, compat.KerasArrayDataAdapter):
        return epochs.data_adapter.batch_size
    if not isinstance(epochs.given, tf.data.Dataset):
        return epochs.dataset.batch_size if isinstance(epochs.dataset, DistributedDataset) else None
    sizes = (compat.dataset_settings(stage).get("batch_size") for stage in compat.dataset_nodes(epochs.given))
    return next(filter(None, sizes), None)


def warn_of_long_epochs(epochs: Epochs) -> None:
    """Warns if `steps_per_epoch` covers the data several times, as it does when the batch grew with the workers."""
    steps = epochs.steps_per_epoch
    length = epochs.dataset.batches_a_pass if isinstance(epochs.dataset, DistributedDataset) else None
    if not steps or not length or steps < _LONG_EPOCH * length:
        return
    text = (
        f"An epoch of steps_per_epoch={steps} covers the data {steps / length:.1f} times: {math.ceil(length)} batches "
        "of this size hold all of it. If the batch has grown with the workers, write "
        f"steps_per_epoch={math.ceil(length)}."
    )
    logging.warning("%s", text)
    events.emit("epoch_covers_more", text=text)
