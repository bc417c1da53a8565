"""Combines what the replicas have computed for many batches. The result does not depend on how often that happens."""

from __future__ import annotations

import abc
from collections.abc import Sequence
from typing import Any

import numpy as np
import tensorflow as tf

from tfdist_ext._src.collectives import bundles
from tfdist_ext._src.synchronous.inference.local_step import LocalStep


class Results(abc.ABC):
    """The results of one loop.

    Attributes:
        bytes_per_batch: The most that this worker has had to keep for a batch until `combine`.
    """

    bytes_per_batch = 0

    def __init__(self, step: LocalStep):
        self._step, self._extended = step, step.model.distribute_strategy.extended

    @abc.abstractmethod
    def begin_round(self) -> None:
        """Runs before the batches that the next `combine` covers."""

    @abc.abstractmethod
    def add(self, batch: int, results: Sequence[tf.Tensor]) -> None:
        """Takes the result of a call of the step, with the number of its batch."""

    @abc.abstractmethod
    def combine(self) -> Any:
        """Exchanges results with the other workers, and returns what Keras expects from its step function."""

    def finish(self, result: Any) -> Any:
        """Returns the result of the loop, given Keras' own."""
        return result


class Metrics(Results):
    """Adds up the changes of metric variables in 64 bits. The step always sees their initial values."""

    def __init__(self, step: LocalStep):
        super().__init__(step)
        self._variables = [update.variable for update in step.packing.updates]
        self._initial = [np.array(variable.numpy()) for variable in self._variables]
        self._sums = [np.zeros(value.shape, f"{value.dtype.kind}8") for value in self._initial]
        self._is_assigned = False

    def begin_round(self) -> None:
        """See `Results`."""
        if self._is_assigned:
            self._assign(self._initial)

    def add(self, batch: int, results: Sequence[tf.Tensor]) -> None:
        """See `Results`."""
        with np.errstate(all="ignore"):
            for index, change in enumerate(results):
                self._sums[index % len(self._sums)] += change.numpy()

    def combine(self) -> Any:
        """Assigns the variables, and returns the logs."""
        sums, host = self._sums, self._extended.groups.data
        if host is not None:
            with tf.device("CPU"):
                sums = [total.numpy() for total in host.sum([one.copy() for one in sums], "evaluation")]
        self._is_assigned = True
        with np.errstate(all="ignore"):
            self._assign(
                [(old + total).astype(old.dtype) for old, total in zip(self._initial, sums, strict=True)]
            )
        return self._step.packing.logs.resolve([], [])

    def _assign(self, values: Sequence[np.ndarray]) -> None:
        for variable, value in zip(self._variables, values, strict=True):
            variable.assign(value)


class Predictions(Results):
    """Writes the predictions of all replicas into the arrays that `predict` returns, so that they exist only once.

    Args:
        step: The step.
        num_batches: The number of batches, if it is known.
    """

    def __init__(self, step: LocalStep, num_batches: int | None):
        super().__init__(step)
        self._num_batches, self._replica_ids = num_batches or 0, self._extended.local_replica_ids
        self._empty = [np.zeros([0, *one.shape[1:]], one.dtype.as_numpy_dtype) for one in step.result_specs]
        self._outputs = [array.copy() for array in self._empty]
        self._lengths = [0] * len(self._outputs)
        self.begin_round()

    def begin_round(self) -> None:
        """See `Results`."""
        self._parts = [[array] for array in self._empty]
        # For each part: its batch, its replica, and its length in each output.
        self._index: list[list[int]] = []

    def add(self, batch: int, results: Sequence[tf.Tensor]) -> None:
        """See `Results`."""
        arrays, count = [tensor.numpy() for tensor in results], len(self._parts)
        self.bytes_per_batch = max(self.bytes_per_batch, sum(array.nbytes for array in arrays))
        for local, replica in enumerate(self._replica_ids):
            own = arrays[local * count : (local + 1) * count]
            self._index.append([batch, replica, *map(len, own)])
            for parts, array in zip(self._parts, own, strict=True):
                parts.append(array)

    def combine(self) -> Any:
        """Stores the predictions, and returns empty ones for Keras to concatenate."""
        index = np.array(self._index, np.int64).reshape(-1, 2 + len(self._parts))
        own, group = [index, *map(np.concatenate, self._parts)], self._extended.data_group
        self.begin_round()
        workers = [own] if group is None else bundles.all_gather(group, own, "predict")
        index = np.concatenate([arrays[0] for arrays in workers])
        order = np.lexsort((index[:, 1], index[:, 0]))
        for number, lengths in enumerate(index[:, 2:].T):
            ends = np.empty_like(lengths)
            ends[order] = self._lengths[number] + np.cumsum(lengths[order])
            positions = np.repeat(ends - np.cumsum(lengths), lengths) + np.arange(lengths.sum())
            output = self._extend(number, len(positions), int(index[:, 0].max(initial=0)) + 1)
            for arrays in workers:
                values = arrays[1 + number]
                output[positions[: len(values)]], positions = values, positions[len(values) :]
        return tf.zeros([0])

    def _extend(self, number: int, count: int, num_batches: int) -> np.ndarray:
        output, old = self._outputs[number], self._lengths[number]
        self._lengths[number] = length = old + count
        if length > len(output):
            expected = (
                length * self._num_batches // num_batches
            )  # Pages take no memory until they are written.
            self._outputs[number] = np.empty(
                [max(expected, length, 2 * old), *output.shape[1:]], output.dtype
            )
            self._outputs[number][:old] = output[:old]
        return self._outputs[number]

    def finish(self, result: Any) -> Any:
        """See `Results`."""
        for output, length in zip(self._outputs, self._lengths, strict=True):
            output.resize([length, *output.shape[1:]], refcheck=False)
        return tf.nest.pack_sequence_as(self._step.structure, self._outputs)
