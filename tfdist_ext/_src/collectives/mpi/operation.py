"""Runs one collective on MPI's thread, while its caller watches for lost ranks and the deadline."""

from __future__ import annotations

import contextlib
import hashlib
import json
import threading
import time
from collections.abc import Callable
from typing import Any

from tfdist_ext._src.base import errors
from tfdist_ext._src.cluster.lifecycle.mpi_session import Session, lost_peer
from tfdist_ext._src.collectives.flags import StepFlag
from tfdist_ext._src.collectives.future import Future
from tfdist_ext._src.collectives.lines import explain_mismatch
from tfdist_ext._src.collectives.mpi.communicator import Communicator
from tfdist_ext._src.collectives.process_group import ProcessGroup
from tfdist_ext._src.collectives.streams import StreamTable

_POLL_SECONDS = 0.1
# How far MPI and the process group may lag behind each other.
GRACE_SECONDS = 5.0


class Channel:
    """The state that the operations of a group share.

    Attributes:
        session: MPI in this process.
        communicator: The group's ranks.
        step_flag: The flag that their all-reduces carry; None in a subgroup.
        table: The group's other streams, which must know when the program waits in MPI; None in a subgroup.
        mismatch: The error of the first operation that differed between ranks. It fails all later ones.
    """

    def __init__(self, session: Session, communicator: Communicator, step_flag: StepFlag | None = None):
        self.session, self.communicator, self.step_flag = session, communicator, step_flag
        self.table: StreamTable | None = None
        self.mismatch: errors.SignatureMismatchError | None = None


class Operation(Future):
    """A collective that was submitted to MPI's thread.

    The ranks first compare a hash of the signature, because MPI corrupts memory or hangs if they disagree. Failures
    are detected in `result`, which works even if MPI's thread is blocked inside the library.

    Args:
        group: The members.
        channel: Their communicator.
        kind: For instance "all_reduce".
        name: The caller's name for the operation.
        details: What else must be equal on all ranks.
        transfer: Computes the result on MPI's thread.
        timeout_seconds: The deadline.

    Attributes:
        flag: This rank's step flag, and then the OR of all; it travels with the hash. See `flags.py`.
        on_result: Called before the result is handed out.
    """

    flag = False
    on_result: Callable[[Operation], None] | None = None

    def __init__(
        self,
        group: ProcessGroup,
        channel: Channel,
        kind: str,
        name: str,
        details: str,
        transfer: Callable[[Communicator], Any],
        timeout_seconds: float,
    ):
        super().__init__(TimeoutError)
        self._group, self._channel, self._session = group, channel, channel.session
        self._me, self._name, self._step = group.task_names[group.rank], name, group.step
        self._signature = f"{kind} {name!r} {details}".rstrip()
        self._begin, self._timeout_seconds = time.monotonic(), timeout_seconds
        self._finishing = threading.Lock()
        # When the communicator last made progress after a member had left, and its count of requests then.
        self._progress: tuple[float, int] | None = None
        if channel.table is not None:
            self._number = channel.table.num_in_mpi
            channel.table.num_in_mpi += 1
        if kind == "all_reduce" and channel.step_flag is not None:
            channel.step_flag.carry(self)
        self._session.submit(lambda: self._run(transfer))

    @property
    def future(self) -> Future:
        """This operation, for `StepFlag`."""
        return self

    def result(self, timeout_seconds: float | None = None) -> Any:
        """See `Future.result`."""
        end = time.monotonic() + (float("inf") if timeout_seconds is None else timeout_seconds)
        self._session.awaited.add(self)
        if (table := self._channel.table) is not None:
            table.awaited_in_mpi = self._number, self._signature
        try:
            while not self.done():
                with contextlib.suppress(TimeoutError):
                    return super().result(min(_POLL_SECONDS, end - time.monotonic()))
                self._group.lines.report_wait(None, time.monotonic() - self._begin, self._timeout_seconds)
                if not self.done() and (failure := self._find_failure()):
                    self._fail(failure)
                if not self.done() and time.monotonic() >= end:
                    raise self._timeout_error()
            return super().result()
        finally:
            self._session.awaited.discard(self)
            if table is not None:
                table.awaited_in_mpi = None

    def _run(self, transfer: Callable[[Communicator], Any]) -> None:
        communicator = self._channel.communicator
        try:
            if earlier := self._session.failure or self._channel.mismatch:
                raise earlier
            digest = hashlib.blake2b(self._signature.encode(), digest_size=7).digest()
            are_equal, self.flag = communicator.compare(int.from_bytes(digest), self.flag)
            if not are_equal:
                own = json.dumps([self._signature, self._group.lines.own()]).encode()
                self._channel.mismatch = self._mismatch_error(communicator.all_gather_bytes(own))
                raise self._channel.mismatch
            value = transfer(communicator)
            communicator.confirm_delivery()
        except self._session.mpi.Exception as error:
            self._fail(self._cause_of(error))
        except Exception as error:
            self._fail(error)
        else:
            if self._finishing.acquire(blocking=False):
                if self.on_result is not None:
                    self.on_result(self)
                self.set_result(value)

    def _fail(self, error: Exception) -> None:
        # After a mismatch, no request is outstanding and MPI can still be finalized.
        if error is not self._channel.mismatch:
            error = self._session.failure = self._session.failure or error
        if self._finishing.acquire(blocking=False):
            self.set_error(error)

    def _find_failure(self) -> Exception | None:
        if failure := self._session.failure or self._lost_error():
            return failure
        if self._channel.table is not None and (deadlock := self._channel.table.deadlock_in_mpi):
            return deadlock.error_class(deadlock.text, **self._facts(deadlock.task))
        now, num_completed = time.monotonic(), self._channel.communicator.num_completed
        # A rank that has left may have completed its part, with the data still in flight.
        if departed := [task for task in self._group.departed_tasks if task in self._group.task_names]:
            if self._progress is None or self._progress[1] != num_completed:
                self._progress = now, num_completed
            if now - self._progress[0] >= GRACE_SECONDS:
                return self._left_error(departed[0])
        return self._timeout_error() if now - self._begin >= self._timeout_seconds else None

    def _cause_of(self, error: Exception) -> Exception:
        deadline = time.monotonic() + GRACE_SECONDS
        while not (cause := self._find_failure()) and time.monotonic() < deadline:
            time.sleep(_POLL_SECONDS)
        text = f"MPI failed on {self._me} in {self._where}. Check the logs of the other ranks. MPI reports: {error}"
        return cause or errors.CollectiveError(text, **self._facts(""))

    def _lost_error(self) -> errors.PeerLostError | None:
        if (lost := lost_peer(self._group)) is None:
            return None
        text = f"MPI's {self._where} failed: {lost} Restart the job to resume from the last checkpoint."
        return errors.PeerLostError(text, **self._facts(lost.task))

    def _left_error(self, task: str) -> errors.PeerLostError:
        return errors.PeerLostError(
            f"{task} exited while {self._me} still needs it in {self._where}.{self._group.lines.compare(task)} "
            "Check its log, and that all workers run the same number of steps.",
            **self._facts(task),
        )

    def _timeout_error(self) -> errors.CollectiveTimeoutError:
        facts = self._facts("")
        return errors.CollectiveTimeoutError(
            f"MPI's {self._where} did not finish on {self._me} within {facts['waited_seconds']:.1f} s. Check that all "
            "workers run the same steps, or increase `communication_options.timeout_seconds`.",
            **facts,
        )

    def _mismatch_error(self, answers: list[bytes]) -> errors.SignatureMismatchError:
        others = zip(self._group.task_names, map(json.loads, answers), strict=True)
        task, (other, position) = next(pair for pair in others if pair[1][0] != self._signature)
        self._group.lines.note(task, position)
        text = (
            f"The next operation is {self._signature} on {self._me}, but {other} on {task}. All tasks must enter the "
            "same operations in the same order, with tensors of the same dtype and shape."
        )
        return errors.SignatureMismatchError(
            explain_mismatch(text, self._group.lines.compare(task)), **self._facts(task)
        )

    @property
    def _where(self) -> str:
        return self._signature + ("" if self._step is None else f" at step {self._step} since this start")

    def _facts(self, task: str) -> dict[str, Any]:
        waited = time.monotonic() - self._begin
        return {"task": task, "collective": self._name, "step": self._step, "waited_seconds": waited}
