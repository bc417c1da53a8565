"""Separates the order, the loading and the conversion of batches in Keras' adapters of Python input."""

from __future__ import annotations

import contextlib
import copy
import sys
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import keras
import tensorflow as tf
from keras.src.trainers.data_adapters import py_dataset_adapter
from tensorflow.python.data.util import structure

from tfdist_ext._src.base.compat.keras_optimizers import replaced


class _Selection(keras.utils.PyDataset):
    """Some items of a sequence, each in a tuple because Keras' queue drops None."""

    def __init__(self, items: Sequence[Any], indices: Sequence[int]) -> None:
        super().__init__()
        self._items, self._indices = items, indices
        self.is_cancelled = False

    def __len__(self) -> int:
        return len(self._indices)

    def __getitem__(self, position: int) -> tuple[Any]:
        return (None if self.is_cancelled else self._items[self._indices[position]],)


class PyDatasetAdapter(py_dataset_adapter.PyDatasetAdapter):
    """An adapter whose subclass generates the batches, each at the moment when a step requests it.

    Attributes:
        continues_across_passes: Whether a new pass over an infinite dataset starts where the last one stopped, as it
            does in Keras if the dataset has worker threads or processes.
    """

    enqueuer: py_dataset_adapter.OrderedEnqueuer | None

    def __init__(
        self, dataset: keras.utils.PyDataset, class_weight: dict[int, float] | None, shuffle: bool
    ) -> None:
        super().__init__(dataset, class_weight=class_weight, shuffle=shuffle)
        self.continues_across_passes = self.enqueuer is not None
        self.enqueuer = None

    def generate(self) -> Iterator[Any]:
        """Yields the batches of one pass."""
        raise NotImplementedError

    def indices(self) -> Iterator[int]:
        """Yields the indices of the batches of one pass."""
        raise NotImplementedError

    def get_tf_dataset(self) -> tf.data.Dataset:
        """Returns a dataset of `generate` that does not read ahead."""
        signature = super().get_tf_dataset().element_spec
        options = tf.data.Options()
        options.autotune.enabled = False
        options.threading.private_threadpool_size = 1
        return tf.data.Dataset.from_generator(self.generate, output_signature=signature).with_options(options)

    def order(self) -> list[int]:
        """Returns the indices of a new pass over a finite dataset, as Keras orders them."""
        indices = range(self.py_dataset.num_batches)
        twin = copy.copy(self)
        twin.py_dataset, twin.class_weight = _Selection(indices, indices), None
        return [index for (index,) in twin._finite_generator()]

    @contextlib.contextmanager
    def loading(self, indices: Sequence[int]) -> Iterator[Iterator[list[tf.Tensor]]]:
        """Loads batches with the dataset's threads or processes; yields an iterator of their component tensors."""
        dataset, selection = self.py_dataset, _Selection(self.py_dataset, indices)
        enqueuer = py_dataset_adapter.OrderedEnqueuer(
            selection,
            workers=max(1, dataset.workers),
            use_multiprocessing=dataset.workers > 0 and dataset.use_multiprocessing,
            max_queue_size=dataset.max_queue_size,
        )
        remaining = len(indices)

        def components() -> Iterator[list[tf.Tensor]]:
            nonlocal remaining
            loaded = enqueuer.get()
            while remaining:
                (batch,) = next(loaded)
                remaining -= 1
                element = structure.normalize_element(self._standardize_batch(batch), self._output_signature)
                tf.nest.assert_same_structure(self._output_signature, element, check_types=False)
                yield tf.nest.flatten(element, expand_composites=True)

        if remaining:
            enqueuer.start(*([self._epoch] if hasattr(self, "_epoch") else []))  # No argument in Keras 3.15.
        try:
            yield components()
        finally:
            selection.is_cancelled = True
            # Draining takes at least 0.1 s, and never ends once the interpreter has stopped daemon threads.
            enqueuer.stop(drain_queue_and_join=bool(remaining) and not sys.is_finalizing())


class AdapterCalls:
    """The calls through which Keras reads a `PyDataset` or a generator.

    Args:
        adapter: Keras' adapter of the data.

    Attributes:
        open_pass: Returns an iterator over the batches of a pass; for a `PyDatasetAdapter`, over their indices.
        end_epoch: Notifies the data of the end of an epoch.
        passes_depend_on_each_other: Whether a pass starts where the previous one has stopped.
    """

    def __init__(self, adapter: Any) -> None:
        self._adapter = adapter
        self._has_epochs = isinstance(adapter, py_dataset_adapter.PyDatasetAdapter)
        self._method, self.passes_depend_on_each_other = "generator", True
        if self._has_epochs:
            is_infinite, has_queue = adapter.py_dataset.num_batches is None, adapter.enqueuer is not None
            self._method = f"_{'in' * is_infinite}finite_{'enqueuer_' * has_queue}generator"
            self.passes_depend_on_each_other = is_infinite and has_queue
        if isinstance(adapter, PyDatasetAdapter):
            self._method = "indices"
        self.open_pass: Callable[[], Iterator[Any]] = getattr(adapter, self._method)
        self._begin_epoch, self.end_epoch = adapter.on_epoch_begin, adapter.on_epoch_end

    def redirect(
        self, open_pass: Callable[[], Iterator[Any]], begin: Callable[[], None], end: Callable[[], None]
    ) -> None:
        """Makes Keras call other functions. A generator is not notified of epochs."""
        setattr(self._adapter, self._method, open_pass)
        if self._has_epochs:
            self._adapter.on_epoch_begin, self._adapter.on_epoch_end = begin, end

    def begin_epoch(self, *, loads_ahead: bool = True) -> None:
        """Notifies the data of a new epoch. With `loads_ahead`, its workers start before a pass is read."""
        with contextlib.nullcontext() if loads_ahead else replaced(self._adapter, enqueuer=None):
            self._begin_epoch()

    def abandon_epoch(self) -> None:
        """Lets an epoch begin although the previous one has not ended."""
        self._adapter._within_epoch = False
