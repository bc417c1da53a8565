"""Sums the gradients of one step over all replicas, each on the route that its variable takes."""

from __future__ import annotations

import functools
import itertools
import zlib
from collections.abc import Iterable, Sequence
from typing import Any

import keras
import tensorflow as tf

from tfdist_ext._src.collectives.device_sums import Value
from tfdist_ext._src.collectives.host_ops import HostCollectives
from tfdist_ext._src.sharding import sparse_gradients
from tfdist_ext._src.sharding.members import members_of
from tfdist_ext._src.sharding.storage import storage_of, storages_of
from tfdist_ext._src.step.keras import batch_statistics, optimizers, repeated_ids
from tfdist_ext._src.synchronous import local_devices
from tfdist_ext._src.synchronous.gradients import backward_order
from tfdist_ext._src.synchronous.gradients.routes import Finish, Largest, Route, Step, Term

# The buckets of a reduce-scatter that may be unfinished while the next one is computed. Each holds whole gradients.
_MAX_IN_FLIGHT = 2


class GradientPath:
    """The sums of one traced step. Runs on every worker.

    A replica may pass its values through `start`, which sends buckets of gradients as soon as backpropagation has
    produced them. The last bucket is left to `finish`, where it travels with the step's other values.

    Args:
        extended: The strategy's extended object.
        optimizer: The optimizer that receives the gradients, or None if there are none.
    """

    def __init__(self, extended: Any, optimizer: keras.Optimizer | None):
        self._optimizer, self._devices = optimizer, extended.worker_devices
        self._keeps_repeats = extended.match_single_device or extended.num_workers * len(self._devices) == 1
        self._routes: Sequence[Route] = [
            Largest(extended.gather_replicas),
            *extended.added_routes,
            *extended.gradient_routes,
        ]
        is_one_cpu = len(self._devices) == 1 and not local_devices.num_gpus_among(self._devices)
        can_start = is_one_cpu and self._routes[-1].can_start
        can_start |= any(feature.needs_early_sums for feature in extended.features)
        self._ring: HostCollectives | None = (
            None if tf.executing_eagerly() or not can_start else extended.groups.data
        )
        self._bytes_per_pack = extended.bytes_per_device_pack
        self._planned: list[list[int]] = []
        # The positions of the values in each bucket that has started, and what waits for it.
        self._started: list[tuple[list[int], Finish]] = []
        # The positions whose values `start` has replaced with this worker's parts of the sums.
        self._finished: set[int] = set()

    def _terms(self, variables: Sequence[keras.Variable], values: Iterable[Sequence[Value]]) -> list[Term]:
        storages = itertools.chain(
            storages_of(variables, self._optimizer), itertools.repeat(storage_of(None))
        )
        return list(map(Term, values, storages, itertools.repeat(self._optimizer)))

    def _by_route(self, terms: dict[int, Term]) -> list[tuple[Route, dict[int, Term]]]:
        """Returns the routes that are taken, in their order, each with its terms by position."""
        taken: dict[Route, dict[int, Term]] = {route: {} for route in self._routes}
        for index, term in terms.items():
            taken[next(route for route in self._routes if route.takes(term))][index] = term
        return [pair for pair in taken.items() if pair[1]]

    def _note_summed_ids(self, terms: Iterable[Term]) -> None:
        for term in terms if self._optimizer is not None else ():
            if term.variable is None or not isinstance(term.parts[0], tf.IndexedSlices):
                continue
            if sparse_gradients.is_lazy(term.variable) and not members_of(term.variable):
                repeated_ids.note_summed(self._optimizer, "pass `lazy=False`")
            elif not (self._keeps_repeats or term.storage.sums_repeated_ids):
                repeated_ids.note_summed(self._optimizer, batch_statistics.MATCH)

    # On the replica.

    def in_order(self, predicate: tf.Tensor) -> tf.Tensor:
        """Returns the predicate for a `tf.cond` whose branches call `start`, after the preceding collectives."""
        if self._ring is None:
            return predicate
        with self._ring.after_earlier_collectives():
            return tf.identity(predicate)

    def start(
        self, variables: Sequence[keras.Variable], values: Sequence[Value], only_parts: bool = False
    ) -> list[Value]:
        """Starts the early buckets. Returns the handles of unfinished ones, followed by the values outside of those.

        Args:
            variables: The variable of each gradient.
            values: The replica's gradients, followed by its other values.
            only_parts: Whether to start only buckets of which this worker keeps a part.
        """
        self._started, self._finished = [], set()
        if self._ring is None:
            if self._bytes_per_pack and not tf.executing_eagerly():
                backward_order.compute_by_packs(values[: len(variables)], self._bytes_per_pack)
            return list(values)
        terms = self._terms(variables, ([value] for value in values[: len(variables)]))
        dense = {index: term for index, term in enumerate(terms) if isinstance(term.parts[0], tf.Tensor)}
        route, early = next((pair for pair in self._by_route(dense) if pair[0].can_start), (None, {}))
        if route is None or (only_parts and not route.keeps_parts):
            return list(values)
        values = list(values)
        handles = (
            self._start_parts(route, early, values) if route.keeps_parts else self._start_sums(route, early)
        )
        sent = {index for bucket, _ in self._started for index in bucket}
        return [*handles, *(value for index, value in enumerate(values) if index not in sent)]

    def _plan(self, terms: dict[int, Term], positions: Sequence[int]) -> list[list[int]]:
        """Returns the positions in each bucket, given those of the gradients from the last to be computed."""
        assert self._ring is not None
        planned = self._ring.plan_overlapped([terms[index].parts[0] for index in positions])
        return [[positions[index] for index in bucket] for bucket in planned]

    def _start_sums(self, route: Route, terms: dict[int, Term]) -> list[tf.Tensor]:
        """Starts all buckets but the last, in the order in which the backward pass produces them."""
        assert self._ring is not None
        if len(self._plan(terms, list(terms))) < 2:
            return []
        gradients = {index: term.parts[0] for index, term in terms.items()}
        order = backward_order.InsertedSums(list(gradients.values()))
        # The branch for a replica without examples has no backward pass. It is traced second.
        self._planned = self._planned or self._plan(
            terms, sorted(terms, key=lambda index: -order.position_of(gradients[index]))
        )
        # Workers compare names, so those with different buckets get an error.
        checksum, handles = zlib.crc32(str(self._planned).encode()), []
        with self._ring.in_separate_order():
            for number, bucket in enumerate(self._planned[:-1]):
                name = f"gradients/early {number} of plan {checksum:08x}"
                start = functools.partial(self._start_bucket, route, terms, bucket, name, not number)
                handles.append(order.insert([gradients[index] for index in bucket], start))
        order.finish([gradients[index] for index in self._planned[-1]])
        if handles:
            self._ring.continue_after(handles[-1])
        return handles

    def _start_parts(self, route: Route, terms: dict[int, Term], values: list[Value]) -> list[tf.Tensor]:
        """Sums all buckets but the last, a few at a time, and replaces their values with this worker's parts."""
        planned = self._plan(terms, list(terms))
        if len(planned) < 2:
            return []
        order = backward_order.AppendedSums(values[planned[0][0]].graph)
        handles: list[tf.Tensor] = []

        def finish_oldest() -> None:
            bucket, finish = self._started.pop(0)
            for index, part in zip(bucket, finish(handles.pop(0)), strict=True):
                values[index] = part
            self._finished.update(bucket)

        for number, bucket in enumerate(planned):
            order.compute([values[index] for index in bucket], after=handles[-1].op if handles else None)
            if bucket is not planned[-1]:
                handles.append(
                    self._start_bucket(route, terms, bucket, f"gradients/early {number}", not number)
                )
                if len(handles) > _MAX_IN_FLIGHT:
                    finish_oldest()
        while handles:
            finish_oldest()
        return handles

    def _start_bucket(
        self, route: Route, terms: dict[int, Term], bucket: list[int], name: str, begins_step: bool
    ) -> tf.Tensor:
        handle, finish = route.start([terms[index] for index in bucket], name, begins_step)
        self._started.append((bucket, finish))
        return handle

    # In cross-replica context.

    def finish(
        self, variables: Sequence[keras.Variable], per_replica: Sequence[Sequence[Value]], name: str
    ) -> list[list[Value]]:
        """Returns the copies of each sum on the local devices. Of a sharded update, they may be this worker's part.

        Args:
            variables: The variable of each gradient.
            per_replica: The local replicas' gradients and other values, or what `start` returned for them.
            name: The name of the collectives in error messages.
        """
        handles = [handle for (handle,) in per_replica[: len(self._started)]]
        sent = {index for bucket, _ in self._started for index in bucket}
        rest = per_replica[len(handles) :]
        positions = [index for index in range(len(sent) + len(rest)) if index not in sent]
        terms = self._terms([variables[index] for index in positions if index < len(variables)], rest)
        self._note_summed_ids(terms)
        left = dict(zip(positions, terms, strict=True))
        loss_scale = functools.partial(optimizers.loss_scale_of, self._optimizer)
        step = Step(name, bool(variables), loss_scale, self._optimizer)
        totals: dict[int, Value | list[Value]] = {index: left.pop(index).parts[0] for index in self._finished}
        with tf.control_dependencies(handles):
            for route, taken in self._by_route(left):
                totals.update(zip(taken, route.sum(list(taken.values()), step), strict=True))
        for handle, (bucket, finish) in zip(handles, self._started, strict=True):
            totals.update(zip(bucket, finish(handle), strict=True))
        return [
            total if isinstance(total, list) else local_devices.copies(total, self._devices)
            for _, total in sorted(totals.items())
        ]
