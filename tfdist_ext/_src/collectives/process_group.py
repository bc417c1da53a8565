"""The public face of the collectives."""

from __future__ import annotations

import contextvars
import functools
import secrets
import threading
import time
import weakref
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Protocol

import numpy as np

from tfdist_ext._src.base import errors, operating_system, process_exit
from tfdist_ext._src.collectives import algorithms, arithmetic, flags
from tfdist_ext._src.collectives.buffer_pool import BufferPool
from tfdist_ext._src.collectives.exchange import AllToAll
from tfdist_ext._src.collectives.future import Future
from tfdist_ext._src.collectives.hosts import Hosts
from tfdist_ext._src.collectives.message import Collective
from tfdist_ext._src.collectives.operation import Operation, is_background
from tfdist_ext._src.collectives.streams import StreamTable
from tfdist_ext._src.collectives.transport.alone import Alone
from tfdist_ext._src.collectives.transport.arrivals import Arrivals
from tfdist_ext._src.collectives.transport.framing import MAX_PAYLOAD_BYTES
from tfdist_ext._src.collectives.transport.handshake import Identity, check_members
from tfdist_ext._src.collectives.transport.mesh import Mesh
from tfdist_ext._src.collectives.transport.packets import MAX_PACKET_PAYLOAD_BYTES
from tfdist_ext._src.collectives.transport.signals import uninterrupted

# What a task keeps that came before it had entered the operation; more is an error of whoever sent it.
_EARLY_LIMIT_BYTES = 4 << 30
# What a task sends to each peer at most before it knows that the peer has entered; see outbox.py.
_AHEAD_LIMIT_BYTES = 64 << 20
_POLL_SECONDS = 0.01
# Set while a blocking method submits its operation, through methods that subclasses override.
_IS_BLOCKING = contextvars.ContextVar("is_blocking", default=False)


class OperationObserver(Protocol):
    """Is called on the thread that starts a collective, and may block it."""

    def submitting(self, stream: str) -> None:
        """Runs before an operation is submitted."""

    def submitted(self, stream: str) -> None:
        """Runs after that. The operation completes even while this blocks."""

    def bypassing(self) -> None:
        """Runs before collectives are set up that TensorFlow's runtime starts by itself, in a graph or a pipeline."""


class ProcessGroup:
    """One task's handle on a group of tasks that run collective operations. Created by `connect`.

    Runs on: every worker.

    Operations of one `stream` are matched across tasks by counting them, so every task must enter the same
    ones in the same order; operations of different streams may be in any order to each other. A `submit_*`
    method never blocks; the method of the same name without it waits for the result.

    After a task has died, every pending and later operation raises `PeerLostError`; form a new group to go
    on.

    Attributes:
        rank: Position of this task in the group.
        size: Number of tasks.
        task_names: Names of all tasks, by rank.
        hellos: What each task said about itself at the start, by rank.
        hosts: Which tasks share a host. Large data crosses the network once per host, not once per task.
        step: Training step for error messages, counted since this start; set by whoever counts steps, or None.
        lines: Where the program of each task is, for error messages.
        step_flag: A flag that travels with the all-reduces of the stream "step".

    Example:
        >>> group = ProcessGroup.connect(["127.0.0.1:2222"], 0, task_names=["worker:0"])
        >>> group.all_reduce(np.array([1.0, 2.0]), name="loss")
        array([1., 2.])
        >>> group.close()
    """

    def __init__(
        self, mesh: Mesh | Alone, table: StreamTable, identity: Identity, options: Mapping[str, Any]
    ):
        self.rank = identity.rank
        self.size = len(identity.task_names)
        self.task_names = identity.task_names
        self.hellos: list[dict[str, Any]] = []
        self.step: int | None = None
        self.observers: list[OperationObserver] = []
        self._mesh = mesh
        self._table = table
        self.lines = table.lines
        self.step_flag = flags.StepFlag()
        self._timeout_seconds: float = options["collective_timeout_seconds"]
        self._chunk_bytes: int = options["ring_chunk_bytes"]
        self._direct_threshold_bytes: int = options["direct_threshold_bytes"]
        self._set_hosts(Hosts((0,) * self.size))
        # Also at the end of the process: peers must be able to tell a program that ended from one that died.
        self._close = process_exit.register(process_exit.Stage.CLOSE, mesh.close)
        weakref.finalize(self, self._close).atexit = False

    @classmethod
    def connect(
        cls,
        addresses: Sequence[str],
        rank: int,
        *,
        task_names: Sequence[str],
        hello: Mapping[str, Any] | None = None,
        secret: str | None = None,
        insecure: bool = False,
        group_name: str = "replicas",
        start_timeout_seconds: float = 120.0,
        first_notice_seconds: float = 5.0,
        peer_timeout_seconds: float = 5.0,
        collective_timeout_seconds: float = 600.0,
        ring_chunk_bytes: int = 2 * 1024 * 1024,
        direct_threshold_bytes: int = 1024 * 1024,
    ) -> ProcessGroup:
        """Forms the group; returns when every task has connected.

        Args:
            addresses: `host:port` of every task, by rank; `[ipv6]:port` for IPv6 literals.
            rank: Position of this task.
            task_names: Names of all tasks by rank, for messages, such as "worker:1".
            hello: JSON fields about this task that all others get to see.
            secret: Cluster secret, the same on all tasks. Needed as soon as an address is not on loopback;
                turns on encryption and authentication of all links.
            insecure: Allows links beyond this machine without a secret.
            group_name: Tells apart several groups of the same tasks.
            start_timeout_seconds: How long to wait for the others.
            first_notice_seconds: After how long to log whom this task waits for; then every 10 s.
            peer_timeout_seconds: Silence after which a task counts as lost. One whose connection closes
                counts as lost at once; one that is merely busy answers, since answering needs no Python.
            collective_timeout_seconds: Deadline of every operation.
            ring_chunk_bytes: Largest size of one message of a reduction, a gather or a broadcast.
            direct_threshold_bytes: A reduction whose buffer times (size - 1) is at most this is gathered
                and added by every task; a larger one is divided among them. Between hosts, it must also send
                few more bytes than a divided one.

        Raises:
            StartupTimeoutError: If a task did not answer in time.
            ConfigurationMismatchError: If a task believes the group to be another.
            AuthenticationError: If the links leave this machine without a secret.
            ClusterSpecError: If an address is malformed or in use, or the limit of open files is too low.
        """
        check_members(addresses, rank, task_names)
        options = {
            "ring_chunk_bytes": ring_chunk_bytes,
            "direct_threshold_bytes": direct_threshold_bytes,
            "collective_timeout_seconds": collective_timeout_seconds,
        }
        identity = Identity(
            group_name=group_name,
            rank=rank,
            task_names=tuple(task_names),
            incarnation=secrets.randbits(64),
            settings={name: options[name] for name in ("ring_chunk_bytes", "direct_threshold_bytes")},
            hello=dict(hello or {}),
        )
        table = StreamTable(
            rank,
            identity.task_names,
            early_limit_bytes=_EARLY_LIMIT_BYTES,
            # So that all peers together stay below the limit of the task that they are ahead of.
            ahead_limit_bytes=min(_AHEAD_LIMIT_BYTES, _EARLY_LIMIT_BYTES // max(1, len(addresses) - 1)),
        )
        if len(addresses) == 1:
            group = cls(Alone(table), table, identity, options)
            group.hellos = [dict(identity.hello)]
            return group
        received = BufferPool(max_buffers_of_a_size=12, max_bytes=32 << 20)
        operating_system.require_posix()
        mesh = Mesh(
            addresses,
            identity,
            table,
            secret=secret,
            insecure=insecure,
            peer_timeout_seconds=peer_timeout_seconds,
            allocate=lambda num_bytes: received.take(num_bytes, np.dtype("uint8")).data,
            expects_messages=table.has_pending,
        )
        table.attach(mesh)
        group = cls(mesh, table, identity, options)
        try:
            group.hellos = mesh.start(start_timeout_seconds, first_notice_seconds=first_notice_seconds)
            group._set_hosts(Hosts.of(mesh.host_labels()))
        except BaseException:
            group.close()
            raise
        return group

    @property
    def last_failure(self) -> errors.CollectiveError | None:
        """The latest typed error, in case the exception itself was lost on its way through a graph."""
        return self._table.last_failure

    @property
    def departed_tasks(self) -> list[str]:
        """Names of the tasks that have left the group normally, in order of departure."""
        return [self.task_names[rank] for rank in self._table.departed_ranks]

    @property
    def interrupted_tasks(self) -> list[str]:
        """Names of the tasks that are silent, or whose messages may still be delayed by a recent outage."""
        return [self.task_names[rank] for rank in self._mesh.interrupted_ranks]

    @property
    def arrivals(self) -> Arrivals:
        """What has come from the other tasks, by rank."""
        return self._mesh.arrivals

    def submit_all_reduce(
        self, buffer: np.ndarray, *, name: str, stream: str = "step", reduction: str = "sum"
    ) -> Future:
        """Sums a buffer over all tasks, in place.

        Args:
            buffer: `[length]`, contiguous, writable; float16, bfloat16, float32, float64, int32 or int64. It
                belongs to the group until the result is there.
            name: Name of the operation, the same on all tasks.
            stream: Stream it belongs to.
            reduction: "sum", or "mean" (sum divided by the number of tasks). 16-bit floats are added in float32 and
                rounded once. "rounded_sum" may also round the sum of each host, to send fewer bytes between hosts.

        Returns:
            Future of `buffer`; it holds the same bits on all tasks, and in every run in which the same ranks share
            a host.
        """
        if buffer.ndim != 1 or not buffer.flags.c_contiguous or not buffer.flags.writeable:
            raise ValueError(
                "Argument `buffer` must be a contiguous, writable array of one dimension; received shape "
                f"{buffer.shape} with {buffer.flags.c_contiguous=} and {buffer.flags.writeable=}. Try `all_reduce`, "
                "which copies."
            )
        return self._submit_all_reduce(buffer, buffer.shape, name, stream, reduction)

    def all_reduce(
        self, array: Any, *, name: str, stream: str = "step", reduction: str = "sum"
    ) -> np.ndarray:
        """Sums an array of any shape over all tasks; the argument is left as it is."""
        array = np.asarray(array)
        buffer = np.array(array, order="C").reshape(-1)
        return _run(self._submit_all_reduce, buffer, array.shape, name, stream, reduction).reshape(
            array.shape
        )

    def submit_reduce_scatter(
        self, buffer: np.ndarray, bounds: Sequence[int], *, name: str, reduction: str = "sum"
    ) -> Future:
        """Sums `buffer[bounds[r]:bounds[r + 1]]` on rank r, in place.

        Args:
            buffer: See `submit_all_reduce`. Parts may still be in flight afterwards, so it must not be modified.
            bounds: `size + 1` ascending offsets, the same on all tasks.
            name: Name of the operation.
            reduction: See `submit_all_reduce`.

        Returns:
            Future of `buffer`, of which only this task's segment is defined.
        """
        arithmetic.check_reduction(buffer.dtype, reduction)
        return self._submit_half(reduction, buffer, bounds, name)

    def submit_gather_segments(self, buffer: np.ndarray, bounds: Sequence[int], *, name: str) -> Future:
        """Copies each rank's segment to all tasks, in place; see `submit_reduce_scatter`."""
        return self._submit_half(None, buffer, bounds, name)

    def _submit_half(
        self, reduction: str | None, buffer: np.ndarray, bounds: Sequence[int], name: str
    ) -> Future:
        if len(bounds) != self.size + 1 or buffer.shape != (bounds[-1],):
            raise ValueError(
                f"Argument `bounds` must divide {_describe(buffer)} among {self.size} tasks; received {bounds}."
            )
        kind = "reduce_scatter" if reduction else "all_gather"
        machine = self._algorithms.half(buffer, bounds, reduction)
        details = f"{_describe(buffer)} {reduction}" if reduction else _describe(buffer)
        return self._submit(kind, name, "step", details, machine, buffer.nbytes)

    def submit_all_gather(self, array: Any, *, name: str, stream: str = "step") -> Future:
        """Collects the arrays of all tasks.

        Args:
            array: `[rows, ...]`; it is copied. The number of rows may differ between tasks, nothing else may.
            name: Name of the operation.
            stream: Stream it belongs to.

        Returns:
            Future of the list of arrays, by rank.
        """
        array = np.array(array, order="C")
        if array.ndim == 0 or array.dtype.hasobject:
            raise ValueError(
                f"Argument `array` must have a first dimension and no objects; received {array!r}."
            )
        _check_size("all_gather", name, array.nbytes)
        details = f"{_name_of(array.dtype)}[{','.join(['?', *map(str, array.shape[1:])])}]"
        machine = self._algorithms.all_gather(array)
        return self._submit("all_gather", name, stream, details, machine, array.nbytes)

    def all_gather(self, array: Any, *, name: str, stream: str = "step") -> list[np.ndarray]:
        """Collects the arrays of all tasks; see `submit_all_gather`."""
        return _run(self.submit_all_gather, array, name=name, stream=stream)

    def all_to_all(
        self, arrays: Sequence[np.ndarray], *, name: str, stream: str = "step"
    ) -> list[np.ndarray]:
        """Sends each task a different vector.

        Args:
            arrays: A contiguous vector for each rank, all of one dtype. They are not copied and must not change.
            name: Name of the operation.
            stream: Stream it belongs to.

        Returns:
            The vector that each rank sent to this task.
        """
        return _run(self.submit_all_to_all, arrays, name=name, stream=stream)

    def submit_all_to_all(self, arrays: Sequence[np.ndarray], *, name: str, stream: str = "step") -> Future:
        """Starts `all_to_all`, and returns the future of its result."""
        if len(arrays) != self.size or any(a.ndim != 1 or a.dtype != arrays[0].dtype for a in arrays):
            found = ", ".join(map(_describe, arrays))
            raise ValueError(f"Argument `arrays` must be {self.size} vectors of one dtype; received {found}.")
        machine = AllToAll(self.rank, arrays, chunk_bytes=self._chunk_bytes)
        sizes = [array.nbytes for array in arrays]
        _check_size("all_to_all", name, max(sizes))
        return self._submit("all_to_all", name, stream, _name_of(arrays[0].dtype), machine, sum(sizes))

    def submit_all_gather_bytes(
        self, payload: bytes, *, name: str, stream: str = "step", timeout_seconds: float | None = None
    ) -> Future:
        """Collects a byte string of every task; returns the future of their list, by rank."""
        _check_size("all_gather_bytes", name, len(payload))
        machine = self._algorithms.all_gather_bytes(np.frombuffer(payload, np.uint8))
        return self._submit("all_gather_bytes", name, stream, "", machine, len(payload), timeout_seconds)

    def all_gather_bytes(self, payload: bytes, *, name: str, stream: str = "step") -> list[bytes]:
        """Collects a byte string of every task; see `submit_all_gather_bytes`."""
        return _run(self.submit_all_gather_bytes, payload, name=name, stream=stream)

    def submit_broadcast(self, array: Any, *, root: int = 0, name: str, stream: str = "step") -> Future:
        """Gives the root's array to all tasks.

        Args:
            array: The value on the root; elsewhere an array of the same dtype and shape. It is copied.
            root: Rank whose value counts.
            name: Name of the operation.
            stream: Stream it belongs to.

        Returns:
            Future of the root's value.
        """
        if not 0 <= root < self.size:
            raise ValueError(f"Argument `root` must be a rank from 0 to {self.size - 1}; received {root}.")
        array = np.array(array, order="C")
        if array.dtype.hasobject:
            raise ValueError(f"Argument `array` must hold numbers, not objects; received {array.dtype}.")
        machine = self._algorithms.broadcast(array, root)
        return self._submit(
            "broadcast", name, stream, f"{_describe(array)} from {root}", machine, array.nbytes
        )

    def broadcast(self, array: Any, *, root: int = 0, name: str, stream: str = "step") -> np.ndarray:
        """Gives the root's array to all tasks; see `submit_broadcast`."""
        return _run(self.submit_broadcast, array, root=root, name=name, stream=stream)

    def submit_barrier(self, name: str, stream: str = "step", timeout_seconds: float | None = None) -> Future:
        """Finishes once all tasks have entered it, or fails at its deadline."""
        return self._submit("barrier", name, stream, "", self._algorithms.barrier(), 0, timeout_seconds)

    def barrier(self, name: str, stream: str = "step", timeout_seconds: float | None = None) -> None:
        """Waits until all tasks have entered it; see `submit_barrier`."""
        _run(self.submit_barrier, name, stream, timeout_seconds)

    def post_notice(self, key: str, payload: bytes) -> None:
        """Sends a value to all other tasks, which need not take it. It is no collective, and never blocks."""
        self._mesh.call(lambda: self._table.post_notice(key, payload))

    def take_notice(self, key: str, timeout_seconds: float | None = None) -> bytes | None:
        """Waits for the value that another task posts under a key.

        Returns:
            The value. None once another task has left, or waits for this one in a collective, or after the timeout,
            which is by default half of a collective's.
        """
        seconds = self._timeout_seconds / 2 if timeout_seconds is None else timeout_seconds
        deadline, table = time.monotonic() + seconds, self._table
        while key not in table.notices and time.monotonic() < deadline:
            awaited = [name for name in table.awaited_streams if not is_background(name)]
            if awaited or table.departed_ranks or isinstance(table.last_failure, errors.PeerLostError):
                break
            time.sleep(_POLL_SECONDS)
        return table.notices.pop(key, None)

    def abandon(self, stream: str) -> None:
        """Takes no more part in a stream.

        Its pending operations raise `StreamAbandoned` at once, here and on the tasks that need this one for
        them; messages still to come for it are ignored. Its name cannot be used again in this group.
        """
        self._mesh.call(lambda: self._table.abandon(stream))

    def abandon_all(self, prefix: str, reason: str) -> None:
        """Takes no more part in any stream whose name begins with `prefix`, and tells the others why."""
        self._mesh.call(lambda: self._table.abandon_all(prefix, reason))

    def close(self) -> None:
        """Announces the end, after what was sent has arrived; waits a bounded time. May be called twice."""
        self._close()

    def take_over(self, other: ProcessGroup) -> None:
        """Continues on the connections of a new group of the same tasks, and closes its own. Keeps the observers."""
        # Closing waits for tasks that are unreachable.
        threading.Thread(target=self._close, name="tfdist_ext leaves a group", daemon=True).start()
        self.__class__ = type(other)
        # The connections last as long as `other`.
        vars(self).update(vars(other), observers=self.observers, _owner=other)

    def _set_hosts(self, hosts: Hosts) -> None:
        self.hosts = hosts
        self._algorithms = algorithms.for_group(
            self.rank, hosts, self._chunk_bytes, self._direct_threshold_bytes
        )

    def _submit_all_reduce(
        self, buffer: np.ndarray, shape: tuple[int, ...], name: str, stream: str, reduction: str
    ) -> Future:
        details = _reduction_details(buffer.dtype, shape, reduction)
        machine = self._algorithms.all_reduce(buffer, reduction)
        return self._submit("all_reduce", name, stream, details, machine, buffer.nbytes)

    def _submit(
        self,
        kind: str,
        name: str,
        stream: str,
        details: str,
        machine: Collective,
        num_bytes: int = 0,
        timeout_seconds: float | None = None,
    ) -> Future:
        for observer in self.observers:
            observer.submitting(stream)
        operation = Operation(
            kind=kind,
            name=name,
            stream=stream,
            details=details,
            machine=machine,
            step=self.step,
            timeout_seconds=self._timeout_seconds if timeout_seconds is None else timeout_seconds,
            task_names=self.task_names,
            rank=self.rank,
            outbox=self._table.new_outbox(),
        )
        uninterrupted(self._enter, operation, num_bytes)
        for observer in self.observers:
            observer.submitted(stream)
        return operation.future

    def _enter(self, operation: Operation, num_bytes: int) -> None:
        if operation.kind == "all_reduce" and operation.stream == flags.STREAM:
            self.step_flag.carry(operation)
        submit = functools.partial(self._table.submit, operation)
        if num_bytes <= MAX_PACKET_PAYLOAD_BYTES:
            operation.future.receive_until = self._mesh.receive_until
            # Peers may be waiting for what an observer does after the submission.
            waits = _IS_BLOCKING.get() and not self.observers
            self._mesh.call_now(submit, operation.future.done if waits else None)
        else:  # The caller can compute while the engine thread adds what has already arrived.
            self._mesh.call(submit)


def _run(submit: Callable[..., Future], *arguments: Any, **options: Any) -> Any:
    """Submits an operation and waits for its result."""
    context = contextvars.copy_context()
    context.run(_IS_BLOCKING.set, True)
    return context.run(submit, *arguments, **options).result()


def _check_size(kind: str, name: str, num_bytes: int) -> None:
    if num_bytes > MAX_PAYLOAD_BYTES:
        raise ValueError(f"{kind} {name!r}: {num_bytes} bytes exceed the limit of {MAX_PAYLOAD_BYTES} bytes.")


@functools.lru_cache
def _name_of(dtype: np.dtype) -> str:
    """Returns `dtype.name`, which NumPy computes in Python on each access."""
    return dtype.name


@functools.lru_cache(maxsize=1024)
def _reduction_details(dtype: np.dtype, shape: tuple[int, ...], reduction: str) -> str:
    """Checks and describes a reduction."""
    arithmetic.check_reduction(dtype, reduction)
    return f"{dtype.name}{list(shape)} {reduction}"


def _describe(array: np.ndarray) -> str:
    return f"{_name_of(array.dtype)}{list(array.shape)}"
