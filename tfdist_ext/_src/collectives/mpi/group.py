"""A process group whose "step" stream goes through MPI."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import numpy as np

from tfdist_ext._src.base import errors
from tfdist_ext._src.cluster.lifecycle.mpi_session import Session
from tfdist_ext._src.collectives import arithmetic
from tfdist_ext._src.collectives.future import Future
from tfdist_ext._src.collectives.mpi.communicator import Communicator
from tfdist_ext._src.collectives.mpi.operation import Channel, Operation
from tfdist_ext._src.collectives.process_group import ProcessGroup
from tfdist_ext._src.collectives.subgroup import Subgroup

_STEP = "step"


class MpiGroup(Subgroup):
    """A view of a group that runs every operation of the "step" stream in MPI, in order of submission.

    The group's own connections detect lost ranks and carry the other streams, which are used from other threads and
    can be abandoned. Invalid arguments are passed on to the group too, which raises the error.

    Args:
        parent: The group.
        ranks: The members' ranks in `parent`.
        channel: The MPI communicator of these members, in the same order.
    """

    def __init__(self, parent: ProcessGroup, ranks: Sequence[int], channel: Channel):
        super().__init__(parent, ranks)
        self._channel = channel
        if self.size == parent.size:
            self._suffix = ""  # The whole group keeps its streams.
            channel.table = self._table

    @classmethod
    def over(cls, group: ProcessGroup, session: Session, timeout_seconds: float) -> MpiGroup:
        """Returns the view of a group that has one task for each rank of MPI_COMM_WORLD, in any order."""
        world = session.mpi.COMM_WORLD
        ranks = session.set_up(lambda: Communicator(session, world.Split(0, group.rank)), timeout_seconds)
        return cls(group, range(group.size), Channel(session, ranks, group.step_flag))

    def among(self, ranks: Sequence[int]) -> MpiGroup:
        """Returns the group of some tasks, after all of them have called this."""
        # Creating a communicator blocks MPI's thread, so the members first meet over the group's connections.
        members = Subgroup(self, ranks)
        members.barrier("mpi/subgroup", stream="mpi")
        session, whole = self._channel.session, self._channel.communicator
        communicator = session.set_up(lambda: whole.among(ranks), self._timeout_seconds)
        return MpiGroup(self, ranks, Channel(session, communicator))

    @property
    def last_failure(self) -> errors.CollectiveError | None:
        """See `ProcessGroup.last_failure`."""
        failure = self._channel.session.failure or self._channel.mismatch
        return failure if isinstance(failure, errors.CollectiveError) else self._parent.last_failure

    def _submit_all_reduce(
        self, buffer: np.ndarray, shape: tuple[int, ...], name: str, stream: str, reduction: str
    ) -> Future:
        if stream != _STEP:
            return super()._submit_all_reduce(buffer, shape, name, stream, reduction)
        arithmetic.check_reduction(buffer.dtype, reduction)
        divisor = self.size if reduction == "mean" else 1
        details = f"{buffer.dtype.name}{list(shape)} {reduction}"
        return self._start("all_reduce", name, details, lambda ranks: ranks.all_reduce(buffer, divisor))

    def _submit_half(
        self, reduction: str | None, buffer: np.ndarray, bounds: Sequence[int], name: str
    ) -> Future:
        if len(bounds) != self.size + 1 or buffer.shape != (bounds[-1],):
            return super()._submit_half(reduction, buffer, bounds, name)
        bounds = list(map(int, bounds))
        details, divisor = f"{buffer.dtype.name} at {bounds}", self.size if reduction == "mean" else 1
        if reduction is None:
            return self._start(
                "all_gather", name, details, lambda ranks: ranks.gather_segments(buffer, bounds)
            )
        return self._start(
            "reduce_scatter",
            name,
            f"{details} {reduction}",
            lambda ranks: ranks.reduce_scatter(buffer, bounds, divisor),
        )

    def submit_all_gather(self, array: Any, *, name: str, stream: str = _STEP) -> Future:
        """See `ProcessGroup.submit_all_gather`."""
        array = np.asarray(array)
        if stream != _STEP or array.ndim == 0 or array.dtype.hasobject:
            return super().submit_all_gather(array, name=name, stream=stream)
        own, details = array.copy(), f"{array.dtype.name}[{','.join(['?', *map(str, array.shape[1:])])}]"
        return self._start("all_gather", name, details, lambda ranks: ranks.all_gather(own))

    def submit_all_gather_bytes(
        self, payload: bytes, *, name: str, stream: str = _STEP, timeout_seconds: float | None = None
    ) -> Future:
        """See `ProcessGroup.submit_all_gather_bytes`."""
        if stream != _STEP:
            return super().submit_all_gather_bytes(
                payload, name=name, stream=stream, timeout_seconds=timeout_seconds
            )
        return self._start(
            "all_gather_bytes", name, "", lambda ranks: ranks.all_gather_bytes(payload), timeout_seconds
        )

    def submit_all_to_all(self, arrays: Sequence[np.ndarray], *, name: str, stream: str = _STEP) -> Future:
        """See `ProcessGroup.submit_all_to_all`."""
        if (
            stream != _STEP
            or len(arrays) != self.size
            or {(a.ndim, a.dtype) for a in arrays} != {(1, arrays[0].dtype)}
        ):
            return super().submit_all_to_all(arrays, name=name, stream=stream)
        return self._start("all_to_all", name, arrays[0].dtype.name, lambda ranks: ranks.all_to_all(arrays))

    def submit_broadcast(self, array: Any, *, root: int = 0, name: str, stream: str = _STEP) -> Future:
        """See `ProcessGroup.submit_broadcast`."""
        array = np.asarray(array)
        if stream != _STEP or not 0 <= root < self.size or array.dtype.hasobject:
            return super().submit_broadcast(array, root=root, name=name, stream=stream)
        own, details = array.copy(), f"{array.dtype.name}{list(array.shape)} from {root}"
        return self._start("broadcast", name, details, lambda ranks: ranks.broadcast(own, root))

    def submit_barrier(self, name: str, stream: str = _STEP, timeout_seconds: float | None = None) -> Future:
        """See `ProcessGroup.submit_barrier`."""
        if stream != _STEP:
            return super().submit_barrier(name, stream, timeout_seconds)
        # Comparing the signatures waits for all ranks.
        return self._start("barrier", name, "", lambda _: None, timeout_seconds)

    def _start(
        self,
        kind: str,
        name: str,
        details: str,
        transfer: Callable[[Communicator], Any],
        timeout_seconds: float | None = None,
    ) -> Future:
        timeout_seconds = self._timeout_seconds if timeout_seconds is None else timeout_seconds
        for observer in self.observers:
            observer.submitting(_STEP)
        operation = Operation(self, self._channel, kind, name, details, transfer, timeout_seconds)
        for observer in self.observers:
            observer.submitted(_STEP)
        return operation
