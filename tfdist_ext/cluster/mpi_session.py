"""Initializes MPI, runs all calls to it on one thread, and finalizes it only if every rank can take part.

MPI's own waits have no deadline and keep a core busy. Callers therefore wait for the thread instead, and the thread
polls nonblocking requests.
"""

from __future__ import annotations

import array
import concurrent.futures
import contextlib
import ctypes
import os
import queue
import sys
import threading
import time
import weakref
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Protocol, TypeVar

from absl import logging

from tfdist_ext import errors

if TYPE_CHECKING:
    from mpi4py import MPI

_IDLE_SECONDS = 0.2
_SPIN_SECONDS = 1e-3
_TRANSFER_SLEEP_SECONDS = 2e-4
_SHORTEST_SLEEP_SECONDS, _LONGEST_SLEEP_SECONDS = 5e-5, 2e-3

_Result = TypeVar("_Result")
_lock = threading.Lock()
current: Session | None = None


class Liveness(Protocol):
    """The connections that detect lost ranks; a `ProcessGroup`."""

    @property
    def last_failure(self) -> errors.CollectiveError | None:
        """The latest error."""

    @property
    def departed_tasks(self) -> list[str]:
        """The tasks whose programs have ended."""

    def close(self) -> None:
        """Announces the end of this task."""


def lost_peer(group: Liveness) -> errors.PeerLostError | None:
    """Returns the error about a task that died or froze, as opposed to one whose program ended."""
    failure = group.last_failure
    if isinstance(failure, errors.PeerLostError) and failure.task not in group.departed_tasks:
        return failure
    return None


def start(timeout_seconds: float) -> Session:
    """Returns the session of this process. The first call waits for all ranks.

    Raises:
        ImportError: mpi4py or the MPI library is missing.
        RuntimeError: MPI cannot be used in this process.
        StartupTimeoutError: A rank did not start in time.
    """
    global current
    with _lock:
        check_usable()
        if current is None:
            current = Session(_import_mpi())
            current.initialize(timeout_seconds)
    return current


def check_usable() -> None:
    """Raises `RuntimeError` if MPI has failed in this process."""
    if current is not None and current.failure is not None:
        raise RuntimeError(
            f"MPI cannot be restarted in this process; restart the job. It failed with: {current.failure}"
        )


def _import_mpi() -> Any:
    try:
        import mpi4py

        if "mpi4py.MPI" not in sys.modules:
            mpi4py.rc(initialize=False, finalize=False)
        from mpi4py import MPI
    except (ImportError, RuntimeError) as error:
        raise ImportError(
            'A job that was started by mpirun or uses `all_reduce="mpi"` requires mpi4py and an MPI library: '
            f"{str(error).splitlines()[0]}. Run `pip install mpi4py`, and load your cluster's MPI or run "
            "`pip install mpich`."
        ) from error
    return MPI


class Session:
    """MPI in this process.

    Attributes:
        mpi: The module `mpi4py.MPI`.
        failure: Why MPI cannot be used any more, or None. Setting it interrupts `wait`.
        awaited: The operations for which a caller is blocked.
    """

    def __init__(self, mpi: Any):
        self.mpi = mpi
        self.failure: Exception | None = None
        self.awaited: set[object] = set()
        self._initializes = not mpi.Is_initialized()
        self._groups: list[Liveness] = []
        self._exit_seconds = 600.0
        self._jobs: queue.SimpleQueue[Callable[[], None]] = queue.SimpleQueue()
        # MPI cannot cancel a collective, so the buffers of interrupted ones must stay allocated.
        self._interrupted: list[object] = []
        self._roll: MPI.Intracomm
        self._roll_call: MPI.Request | None = None
        self._num_running = array.array("q", [0])
        threading.Thread(target=self._serve, name="tfdist_ext MPI", daemon=True).start()

    def initialize(self, timeout_seconds: float) -> None:
        """Initializes MPI unless the program has, and arranges for its end."""
        # Not `atexit`: like a process group, MPI must outlast the exit handlers that complete checkpoints.
        weakref.finalize(self, self._finish, os.getpid())
        self.set_up(self._initialize, timeout_seconds)

    def _initialize(self) -> None:
        mpi = self.mpi
        if self._initializes:
            # Through ctypes, because mpi4py holds the GIL while it waits for the other ranks.
            provided = ctypes.byref(ctypes.c_int())
            ctypes.CDLL(mpi.__file__).MPI_Init_thread(None, None, mpi.THREAD_MULTIPLE, provided)
        if mpi.Is_finalized() or not (self._initializes or mpi.Query_thread() >= mpi.THREAD_SERIALIZED):
            raise RuntimeError(
                "The program has finalized MPI, or initialized it without thread support. Leave both to tfdist_ext, "
                "or keep mpi4py's default `thread_level`."
            )
        self._roll = mpi.COMM_WORLD.Dup()

    def set_up(self, function: Callable[[], _Result], timeout_seconds: float) -> _Result:
        """Runs a function that needs all ranks on MPI's thread, and returns its result.

        Raises:
            StartupTimeoutError: It did not finish in time.
        """
        try:
            return self._call(function, timeout_seconds)
        except TimeoutError:
            self.failure = errors.StartupTimeoutError(
                f"Not all MPI ranks started within {timeout_seconds:g} s. Check that every rank creates the "
                "strategy, or increase TFDIST_EXT_START_TIMEOUT_SECONDS.",
                waited_seconds=timeout_seconds,
            )
            raise self.failure from None
        except Exception as error:
            self.failure = error
            raise

    def watch(self, group: Liveness, timeout_seconds: float) -> None:
        """Adds a group that reports lost ranks, and sets how long to wait for a silent rank at exit."""
        if group not in self._groups:
            self._groups.append(group)
        self._exit_seconds = timeout_seconds

    def submit(self, job: Callable[[], None]) -> None:
        """Runs a function that raises nothing on MPI's thread, after those submitted before."""
        self._jobs.put(job)

    def wait(self, request: MPI.Request, *buffers: object, all_have_joined: bool = False) -> None:
        """Waits for a request on MPI's thread, and sleeps between polls while the core may have other work.

        Some transfers advance by one small piece per poll, so there is no sleep while a caller is blocked on one.

        Args:
            request: A nonblocking operation.
            *buffers: The memory that it uses.
            all_have_joined: Whether the request only transfers data, rather than waiting for a late rank.

        Raises:
            InterruptedError: The session has failed.
        """
        begin = time.monotonic()
        while not request.Test():
            if self.failure is not None:
                self._interrupted.append((request, buffers))
                raise InterruptedError
            waited = time.monotonic() - begin
            if self.awaited and (all_have_joined or waited < _SPIN_SECONDS):
                os.sched_yield()
            elif all_have_joined:
                time.sleep(_TRANSFER_SLEEP_SECONDS)
            else:
                time.sleep(min(max(waited / 200, _SHORTEST_SLEEP_SECONDS), _LONGEST_SLEEP_SECONDS))

    def _call(self, function: Callable[[], _Result], timeout_seconds: float) -> _Result:
        future: concurrent.futures.Future[_Result] = concurrent.futures.Future()

        def job() -> None:
            try:
                future.set_result(function())
            except Exception as error:
                future.set_exception(error)

        self.submit(job)
        return future.result(timeout_seconds)

    def _serve(self) -> None:
        while True:
            try:
                self._jobs.get(timeout=_IDLE_SECONDS)()
            except queue.Empty:
                if self.failure is None and any(group.departed_tasks for group in self._groups):
                    # A lost rank is reported by the groups.
                    with contextlib.suppress(self.mpi.Exception):
                        self._answer_roll_call()

    # A rank that exits without MPI_Finalize makes mpirun kill the others, and MPI_Finalize waits for all ranks. A rank
    # that has finished therefore counts the running ones, which answer while idle, until none is left or one is silent.

    def _answer_roll_call(self) -> None:
        if not self.mpi.Is_finalized() and (self._roll_call is None or self._roll_call.Test()):
            self._begin_roll_call(is_running=True)

    def _begin_roll_call(self, is_running: bool) -> MPI.Request:
        self._num_running[0] = is_running
        self._roll_call = self._roll.Iallreduce(self.mpi.IN_PLACE, self._num_running)
        return self._roll_call

    def _have_all_finished(self) -> bool:
        if self._roll_call is not None:
            self.wait(self._roll_call)
        self.wait(self._begin_roll_call(is_running=False))
        self._roll_call = None
        return not self._num_running[0]

    def _finish(self, process_id: int) -> None:
        if os.getpid() != process_id:
            return
        groups, self._groups = self._groups, []
        has_failed = self.failure is not None or "last_value" in vars(sys) or any(map(lost_peer, groups))
        for group in groups:
            group.close()
        if has_failed:
            self.failure = self.failure or RuntimeError("The program has failed.")
            if not self._initializes:
                from mpi4py.run import set_abort_status

                set_abort_status(1)  # Otherwise mpi4py calls MPI_Finalize.
            return
        if self.mpi.Is_finalized():
            return
        try:
            while not self._call(self._have_all_finished, self._exit_seconds):
                pass
            if self._initializes:
                self._call(ctypes.CDLL(self.mpi.__file__).MPI_Finalize, self._exit_seconds)
        except (TimeoutError, self.mpi.Exception):
            logging.error(
                "This MPI rank has finished, but another one has died or did not respond for %g s. Check its log. "
                "Exiting with code 1, so that the launcher ends the job.",
                self._exit_seconds,
            )
            sys.stdout.flush()
            os._exit(1)
