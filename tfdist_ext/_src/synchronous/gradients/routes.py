"""The ways in which a value is summed over the replicas of all workers."""

from __future__ import annotations

import abc
import contextlib
import dataclasses
import functools
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import keras
import numpy as np
import tensorflow as tf

from tfdist_ext._src.collectives import bundles, local
from tfdist_ext._src.collectives.device_sums import Value
from tfdist_ext._src.collectives.host_ops import HOST, HostCollectives
from tfdist_ext._src.collectives.rounded_sums import Encoded, RoundedSums
from tfdist_ext._src.sharding import device_exchange, exchange
from tfdist_ext._src.sharding.partition import Partition
from tfdist_ext._src.sharding.storage import Storage, storage_of
from tfdist_ext._src.step import overwritten
from tfdist_ext._src.step.keras import repeated_ids
from tfdist_ext._src.synchronous.gradients.compressed_sums import CompressedSums


@dataclasses.dataclass(frozen=True, eq=False)
class Term:
    """One value to sum.

    Attributes:
        parts: The value on each local replica.
        storage: That of the variable whose gradient it is. Assignments and logs have no variable.
        optimizer: The optimizer that receives the gradients.
    """

    parts: Sequence[Value]
    storage: Storage = storage_of(None)
    optimizer: keras.Optimizer | None = None

    @property
    def variable(self) -> keras.Variable | None:
        """The variable whose gradient it is; None for assignments and logs, which are always summed exactly."""
        return self.storage.variable

    @property
    def partition(self) -> Partition | None:
        """Which workers need which part of the sum, or None if all need all of it."""
        return self.storage.sum_partition


class Step(NamedTuple):
    """The step that terms belong to.

    Attributes:
        name: The name of its collectives in error messages.
        trains: Whether it has gradients. Errors count such steps.
        loss_scale: Returns the factor by which loss scaling has multiplied the gradients, or None.
        optimizer: The optimizer that receives them, or None.
    """

    name: str
    trains: bool
    loss_scale: Callable[[], Any]
    optimizer: Any = None


Finish = Callable[[tf.Tensor], list[tf.Tensor]]


class Route(abc.ABC):
    """Sums the terms that it takes. A strategy has a list of routes, and a term takes the first one that accepts it.

    Attributes:
        can_start: Whether `start` is available.
        keeps_parts: Whether a worker needs only a part of each sum, so that finishing it early frees memory.
    """

    can_start = False
    keeps_parts = False

    def takes(self, term: Term) -> bool:
        """Returns whether this route sums a term."""
        return True

    @abc.abstractmethod
    def sum(self, terms: Sequence[Term], step: Step) -> Sequence[Value | list[Value]]:
        """Returns what this worker needs of each sum: one value, or a list with its copy on each local device."""

    def start(self, terms: Sequence[Term], name: str, begins_step: bool) -> tuple[tf.Tensor, Finish]:
        """Starts to sum dense gradients of a single local replica. Returns a handle, and what waits for it."""
        raise NotImplementedError


class Exact(Route):
    """All-reduces dense values and all-gathers sparse ones, with the strategy's own collectives.

    Args:
        sum_over_replicas: See `SynchronousExtended.sum_over_replicas`.
        ring: The ring if it does the sums, so that they can start early.
    """

    def __init__(
        self, sum_over_replicas: Callable[..., list[list[Value]]], ring: HostCollectives | None = None
    ):
        self._sum_over_replicas, self._ring, self.can_start = sum_over_replicas, ring, ring is not None

    def sum(self, terms: Sequence[Term], step: Step) -> Sequence[list[Value]]:
        """See `Route`."""
        return self._sum_over_replicas([term.parts for term in terms], step.name, step.trains)

    def start(self, terms: Sequence[Term], name: str, begins_step: bool) -> tuple[tf.Tensor, Finish]:
        """See `Route`."""
        assert self._ring is not None
        return _start_all_reduce(self._ring, _encode(None, terms, name), begins_step)


class Largest(Route):
    """Takes the maximum in place of the sum, for the state of float8 layers.

    Args:
        gather_replicas: Concatenates the values of all replicas, for each list of the local ones.
    """

    def __init__(self, gather_replicas: Callable[[list[list[tf.Tensor]]], list[tf.Tensor]]):
        self._gather_replicas = gather_replicas

    def takes(self, term: Term) -> bool:
        """See `Route`."""
        return overwritten.is_float8_state(term.variable)

    def sum(self, terms: Sequence[Term], step: Step) -> Sequence[Value]:
        """See `Route`."""
        by_replica = zip(*(term.parts for term in terms), strict=True)
        packed = [tf.concat([tf.reshape(part, [1, -1]) for part in parts], 1) for parts in by_replica]
        largest = tf.reduce_max(self._gather_replicas([packed])[0], 0)
        shapes = [tf.TensorShape(variable.shape) for variable in _variables(terms)]
        return list(map(tf.reshape, tf.split(largest, [shape.num_elements() for shape in shapes]), shapes))


def keeps_occurrences(term: Term) -> bool:
    """Returns whether summing the gradients of repeated IDs would change the update of a table."""
    if term.variable is None or not isinstance(term.parts[0], tf.IndexedSlices):
        return False
    return not term.storage.sums_repeated_ids and repeated_ids.counts_occurrences(term.optimizer)


class Occurrences(Route):
    """Concatenates the sparse gradients of replicated tables without summing repeated IDs, as Keras on one device.

    Args:
        gather_rows: See `SynchronousExtended.gather_rows`.
    """

    def __init__(self, gather_rows: Callable[..., Sequence[Any]]):
        self._gather_rows = gather_rows

    def takes(self, term: Term) -> bool:
        """See `Route`."""
        return keeps_occurrences(term)

    def sum(self, terms: Sequence[Term], step: Step) -> Sequence[Value]:
        """See `Route`."""
        sent = [_if_shared(repeated_ids.numbered, term, list(term.parts)) for term in terms]
        gathered = self._gather_rows(sent, f"{step.name}/occurrences")
        return [_if_shared(_summed_by_number, *pair) for pair in zip(terms, gathered, strict=True)]


class OccurrencesByRows(Route):
    """Like `Occurrences` for tables that are sharded by rows: each gradient row goes only to its owner."""

    def takes(self, term: Term) -> bool:
        """See `Route`."""
        return term.storage.exchanges_rows and keeps_occurrences(term)

    def sum(self, terms: Sequence[Term], step: Step) -> Sequence[list[Value]]:
        """See `Route`. The results stay in host memory."""
        partitions = [term.storage.value.partition for term in terms]
        inputs, specs, results = [], [], []
        with tf.device(HOST):
            for term in terms:
                own = local.sum_replicas(_if_shared(repeated_ids.numbered, term, list(term.parts)))
                inputs += [own.values, tf.cast(own.indices, tf.int64)]
                specs += [
                    tf.TensorSpec(term.storage.row_spec.shape, own.dtype),
                    tf.TensorSpec([None], tf.int64),
                ]
            received = partitions[0].host.call(functools.partial(_send_to_owners, partitions), inputs, specs)
            for term, values, rows in zip(terms, received[::2], received[1::2], strict=True):
                shape = tf.constant(term.storage.local_part.shape.as_list(), tf.int64)
                total = _if_shared(_summed_by_number, term, tf.IndexedSlices(values, rows, shape))
                results.append([total] * len(term.parts))
        return results


def _send_to_owners(partitions: Sequence[Partition], *arrays: np.ndarray) -> list[np.ndarray]:
    """Exchanges the values and indices of each table. IDs become rows of shards, and stay `numbered` if they are."""
    group, parts = partitions[0].host.group, []
    for partition, values, indices in zip(partitions, arrays[::2], arrays[1::2], strict=True):
        ids = indices % partition.layout.num_rows
        owners, rows = partition.layout.locate(ids)
        order, bounds = owners.argsort(kind="stable"), np.bincount(owners, minlength=group.size).cumsum()[:-1]
        parts += [np.split(array.take(order, 0), bounds) for array in (values, indices - ids + rows)]
    outgoing = list(zip(*parts, strict=True))
    return bundles.concatenated(bundles.all_to_all(group, outgoing, "embeddings/occurrences"))


def _if_shared(
    change: Callable[[tf.IndexedSlices, int], tf.IndexedSlices], term: Term, gradients: Any
) -> Any:
    """Changes the gradients of a table in which all replicas look up the same IDs, each on its device."""
    (table,) = _variables([term])

    def on_device(gradient: tf.IndexedSlices) -> tf.IndexedSlices:
        with tf.device(gradient.device):
            return change(gradient, table.shape[0])

    return tf.nest.map_structure(on_device, gradients) if repeated_ids.are_shared(table) else gradients


def _summed_by_number(gradient: tf.IndexedSlices, num_rows: int) -> tf.IndexedSlices:
    total = local.sum_rows_in_order(gradient)
    return tf.IndexedSlices(total.values, total.indices % num_rows, gradient.dense_shape)


class Rounded(Route):
    """Like `Exact` on the ring, with gradients in 16 bits."""

    def __init__(self, sums: RoundedSums):
        self._sums, self.can_start = sums, sums.can_overlap

    def sum(self, terms: Sequence[Term], step: Step) -> Sequence[Value]:
        """See `Route`."""
        return self._sums.sum_step([t.parts for t in terms], step.name, len(_variables(terms)), step.trains)

    def start(self, terms: Sequence[Term], name: str, begins_step: bool) -> tuple[tf.Tensor, Finish]:
        """See `Route`."""
        return _start_all_reduce(self._sums.host, _encode(self._sums, terms, name), begins_step)


class Compressed(Route):
    """Like `Exact` on the ring, with only the largest entries of large dense gradients."""

    def __init__(self, sums: CompressedSums):
        self._sums = sums

    def sum(self, terms: Sequence[Term], step: Step) -> Sequence[Value]:
        """See `Route`."""
        variables = _variables(terms)
        loss_scale = step.loss_scale() if variables else None
        self._sums.note_optimizer(step.optimizer, variables)
        return self._sums.sum_step([t.parts for t in terms], step.name, variables, loss_scale, step.trains)


class Scattered(Route):
    """Sums each part of a dense gradient on the worker that updates that part.

    Args:
        rounding: Rounds the gradients for transfer, or None.
    """

    keeps_parts = True

    def __init__(self, rounding: RoundedSums | None):
        self._rounding, self.can_start = rounding, rounding is None or rounding.can_overlap

    def takes(self, term: Term) -> bool:
        """See `Route`."""
        is_on_ring = term.partition is not None and term.partition.host.on_devices is None
        return is_on_ring and isinstance(term.parts[0], tf.Tensor)

    def sum(self, terms: Sequence[Term], step: Step) -> Sequence[Value]:
        """See `Route`."""
        sent = _encode(self._rounding, terms, "gradients")
        return sent.restored(exchange.reduce_scatter(sent.values, _partitions(terms), sent.name))

    def start(self, terms: Sequence[Term], name: str, begins_step: bool) -> tuple[tf.Tensor, Finish]:
        """See `Route`."""
        sent = _encode(self._rounding, terms, name)
        bucket = exchange.Bucket(list(map(tf.type_spec_from_value, sent.values)), _partitions(terms))
        handle = bucket.begin_scatter(sent.values, sent.name, begins_step)
        return handle, lambda started: sent.restored(bucket.finish_scatter(started))


class ScatteredOnDevices(Route):
    """Like `Scattered`, with TensorFlow's collectives. Without NCCL, it takes only the gradients of sharded weights.

    Args:
        takes_whole: Whether it also takes variables that one device updates alone. These cannot start early: a few
            of them do not give all devices equal parts.
    """

    keeps_parts = True

    def __init__(self, takes_whole: bool):
        self._takes_whole, self.can_start = takes_whole, not takes_whole

    def takes(self, term: Term) -> bool:
        """See `Route`."""
        if term.partition is None or not isinstance(term.parts[0], tf.Tensor):
            return False
        is_taken = exchange.has_nccl(term.partition.host) and (
            self._takes_whole or term.partition.owner is None
        )
        return is_taken or term.storage.must_scatter

    def sum(self, terms: Sequence[Term], step: Step) -> Sequence[Value | list[Value]]:
        """See `Route`."""
        if len(terms[0].parts) == 1:
            return self._parts(terms, step.name)
        by_device = list(zip(*([_shaped(part, term) for part in term.parts] for term in terms), strict=True))
        return list(
            map(list, zip(*device_exchange.reduce_scatter(by_device, _partitions(terms)), strict=True))
        )

    def start(self, terms: Sequence[Term], name: str, begins_step: bool) -> tuple[tf.Tensor, Finish]:
        """See `Route`. The backward pass continues once the previous bucket has arrived."""
        host = _partitions(terms)[0].host
        with host.after_earlier_collectives(), tf.control_dependencies([term.parts[0] for term in terms]):
            handle = tf.identity(0.0)
        with contextlib.nullcontext() if host.on_devices is None else host.on_devices.agreed(not begins_step):
            parts = self._parts(terms, name)
        return handle, lambda _: parts

    def _parts(self, terms: Sequence[Term], name: str) -> list[tf.Tensor]:
        return exchange.reduce_scatter(
            [_shaped(term.parts[0], term) for term in terms], _partitions(terms), name
        )


def _shaped(gradient: tf.Tensor, term: Term) -> tf.Tensor:
    if gradient.shape.is_fully_defined():
        return gradient
    with tf.device(gradient.device):
        return tf.ensure_shape(gradient, term.storage.local_part.shape)


def _encode(rounding: RoundedSums | None, terms: Sequence[Term], name: str) -> Encoded:
    """Returns this worker's dense gradients in the form in which they are sent."""
    gradients = [_shaped(local.sum_replicas(term.parts), term) for term in terms]
    return Encoded(gradients, name) if rounding is None else rounding.encode(gradients, name)


def _start_all_reduce(ring: HostCollectives, sent: Encoded, begins_step: bool) -> tuple[tf.Tensor, Finish]:
    specs = list(map(tf.type_spec_from_value, sent.values))
    handle = ring.begin_sum(sent.values, sent.name, begins_step)
    return handle, lambda started: sent.restored(ring.finish_sum(started, specs))


def _variables(terms: Sequence[Term]) -> list[keras.Variable]:
    return [term.variable for term in terms if term.variable is not None]


def _partitions(terms: Sequence[Term]) -> list[Partition]:
    return [term.partition for term in terms if term.partition is not None]
