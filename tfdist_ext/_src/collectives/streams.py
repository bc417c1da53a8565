"""Which operation here is which operation there?

Operations of one stream are matched by counting them: the k-th of a stream on one task belongs to the k-th of
that stream on the others. Different streams know nothing of each other. Everything in this file happens under
the lock of the transport's engine.

Tasks that take different paths through a program either enter different operations of one stream, or wait for each
other in different streams. A task that sees the former, or has long been waiting, asks the other task where it is.
"""

from __future__ import annotations

import operator
import time
from collections.abc import Iterable, Mapping
from typing import Any

from tfdist_ext._src.base import errors
from tfdist_ext._src.collectives.future import StreamAbandoned
from tfdist_ext._src.collectives.lines import Lines
from tfdist_ext._src.collectives.message import Body, Kind, Message, pack_body, pack_names, unpack_body
from tfdist_ext._src.collectives.operation import Operation
from tfdist_ext._src.collectives.outbox import Budget, Outbox
from tfdist_ext._src.collectives.stream import Failure, Stream
from tfdist_ext._src.collectives.transport import framing
from tfdist_ext._src.collectives.transport.engine import TICK_SECONDS
from tfdist_ext._src.collectives.transport.framing import ProtocolViolation

_ASK_AFTER_SECONDS = 1.0
_REASON_LENGTH = 2000
_MPI_STREAM = "step in MPI"
_PENDING = operator.attrgetter("pending")
_STREAM_ERRORS = {
    error.__name__: error
    for error in (errors.SignatureMismatchError, errors.CollectiveTimeoutError, errors.CollectiveError)
}


class StreamTable:
    """All streams of one task; the `Handler` of its mesh.

    Args:
        rank: This task.
        task_names: Names of all tasks, by rank.
        early_limit_bytes: Bound on what peers may send ahead of this task.
        ahead_limit_bytes: Bound on what this task sends to each peer ahead of it.

    Attributes:
        num_in_mpi: How many operations of the whole group this task has entered in MPI instead.
        awaited_in_mpi: The number and signature of the one that the program is waiting for, or None.
    """

    def __init__(
        self, rank: int, task_names: tuple[str, ...], *, early_limit_bytes: int, ahead_limit_bytes: int
    ):
        self._rank = rank
        self._task_names = task_names
        self._early_limit_bytes = early_limit_bytes
        self._early_bytes = 0
        self._has_submitted = False
        self._budget = Budget(ahead_limit_bytes)
        self._mesh: Any = None
        self._streams: dict[str, Stream] = {}
        self._abandoned: set[str] = set()
        self._left: dict[int, dict[str, int]] = {}
        self._lost: tuple[int, str] | None = None
        self._closed: Exception | None = None
        self.last_failure: errors.CollectiveError | None = None
        self.notices: dict[str, bytes] = {}
        self.lines = Lines(task_names, rank)
        self.num_in_mpi = 0
        self.awaited_in_mpi: tuple[int, str] | None = None

    @property
    def deadlock_in_mpi(self) -> Failure | None:
        """Set once a task waits elsewhere for one that waits in MPI. Any thread."""
        stream = self._streams.get(_MPI_STREAM)
        return None if stream is None else stream.failure

    @property
    def departed_ranks(self) -> list[int]:
        """The tasks that have left the group normally, in order of departure. Any thread."""
        return list(self._left)

    @property
    def awaited_streams(self) -> list[str]:
        """The streams in which a peer has been waiting for this task to enter an operation. Any thread."""
        return [name for name, stream in list(self._streams.items()) if stream.askers]

    def has_pending(self) -> bool:
        """Returns whether any operation is unfinished."""
        return any(map(_PENDING, self._streams.values()))

    def attach(self, mesh: Any) -> None:
        """Tells where to send; before the first operation."""
        self._mesh = mesh

    # What this task does.
    def new_outbox(self) -> Outbox:
        """Returns what an operation of this task sends through. Any thread."""
        return Outbox(self._budget)

    def submit(self, operation: Operation) -> None:
        """Enters an operation."""
        error = self._reason_to_refuse(operation)
        if error is not None:
            self._record(error)
            operation.future.set_error(error)
            return
        self._has_submitted = True
        stream = self._streams.get(operation.stream) or self._streams.setdefault(operation.stream, Stream())
        sequence = stream.next_sequence
        stream.next_sequence += 1
        stream.pending[sequence] = operation
        early, askers = stream.early.pop(sequence, ()), stream.askers.pop(sequence, ())
        if early or askers:
            # Before the start, which may then send everything at once.
            for rank in (*askers, *(message.peer for message, _ in early)):
                operation.outbox.peer_joined(rank)
        self._post(operation, sequence, operation.machine.start())
        for message, head in early:
            self._early_bytes -= memoryview(message.payload).nbytes
            if sequence in stream.pending:
                self._deliver(stream, message, head)
        for rank in askers:
            self._mesh.send(rank, pack_body(Kind.JOINED, 0, sequence, 0, operation.names))
        self._finish_if_done(stream, sequence)
        self._fail_without_departed(operation.stream, stream)
        self._send_for_relief()

    def post_notice(self, key: str, payload: bytes) -> None:
        """Adds an entry to the `notices` of all peers."""
        body = pack_body(Kind.NOTICE, 0, 0, 0, pack_names("", key))
        for rank in range(len(self._task_names)):
            if rank != self._rank and self._closed is None:
                # It takes the route of small collectives, so that later ones do not overtake it.
                if self._mesh.send_now(rank, body, memoryview(payload)):
                    self._mesh.wake(rank)
                else:
                    self._mesh.send(rank, body, memoryview(payload))

    def abandon_all(self, prefix: str, reason: str) -> None:
        """Takes no more part in the streams whose names begin with `prefix`."""
        for name in [name for name in self._streams if name.startswith(prefix)]:
            self.abandon(name, reason)

    def abandon(self, name: str, reason: str = "") -> None:
        """Takes no more part in the stream `name`."""
        if name in self._abandoned or self._closed is not None:
            return
        stream = self._streams.pop(name, None) or Stream()
        body = pack_body(Kind.ABANDON, 0, stream.first_incomplete, 0, pack_names(name, ""))
        payload = memoryview(framing.pack_json({"reason": reason[:_REASON_LENGTH], "line": self.lines.own()}))
        if self._mesh is not None:
            self._mesh.announce(body, payload)
        for operation in stream.pending.values():
            operation.outbox.close()
            operation.future.set_error(operation.abandoned_error(self._rank))
        self._early_bytes -= stream.forget_early()
        self._abandoned.add(name)
        self._send_for_relief()

    def _reason_to_refuse(self, operation: Operation) -> Exception | None:
        if self._lost is not None:
            return operation.lost_error(*self._lost, earlier=True)
        if self._closed is not None:
            return operation.error(errors.CollectiveError, str(self._closed), self._task_names[self._rank])
        if operation.stream in self._abandoned:
            return operation.abandoned_error(self._rank)
        stream = self._streams.get(operation.stream)
        if stream is not None and stream.failure is not None:
            failure = stream.failure
            return operation.error(
                failure.error_class,
                f"An earlier operation of this stream failed: {failure.text}",
                failure.task,
            )
        return None

    # What peers do.

    def receive(self, source: int, body: bytes, payload: memoryview) -> None:
        """Takes a message of a peer."""
        kind, hop, sequence, piece, name, signature, _ = head = unpack_body(body)
        if kind is Kind.WHERE:
            self._report_position(source, head)
            return
        if name in self._abandoned or self._lost is not None or self._closed is not None:
            return
        if kind is Kind.NOTICE:
            self.notices[signature] = bytes(payload)
            return
        stream = self._streams.get(name) or self._streams.setdefault(name, Stream())
        if stream.failure is not None:
            return
        if kind is Kind.DATA:
            message = Message(source, payload, hop, piece)
            if sequence >= stream.next_sequence:
                self._keep_early(stream, message, head)
            elif sequence in stream.pending:
                self._deliver(stream, message, head)
                self._finish_if_done(stream, sequence)
        elif kind is Kind.ASK:
            self._answer(stream, source, sequence, name, signature)
        elif kind is Kind.JOINED and sequence in stream.pending:
            stream.pending[sequence].note_answer(source)
            self._note_joined(stream, sequence, source)
            self._finish_if_done(stream, sequence)
        elif kind is Kind.HERE and sequence in stream.pending:
            self._hear_position(stream, sequence, source, framing.unpack_json(payload))
        elif kind is Kind.STREAM_FAILED:
            self._hear_failure(stream, source, payload)
        elif kind is Kind.ABANDON:
            stream.abandoned_from[source] = sequence
            fields = framing.unpack_json(payload)
            stream.reasons[source] = str(fields.get("reason", ""))[:_REASON_LENGTH]
            self.lines.note(self._task_names[source], fields.get("line"))
            self._fail_without_departed(name, stream)
        self._send_for_relief()

    def peer_lost(self, rank: int, reason: str) -> None:
        """Fails everything: a group that lost a task is not a group any more."""
        self._lost = self._lost or (rank, reason)
        peer = self._task_names[rank]
        self.last_failure = errors.PeerLostError(
            f"{self._task_names[self._rank]} lost {peer} ({reason}).", task=peer
        )
        self._fail_all(lambda operation: operation.lost_error(rank, reason))

    def peer_left(self, rank: int, last_words: Mapping[str, Any]) -> None:
        """Fails only what still needs the peer."""
        self.lines.note(self._task_names[rank], last_words.get("line"))
        streams = last_words.get("streams")
        streams = streams if isinstance(streams, dict) else {}
        self._left[rank] = {name: count for name, count in streams.items() if isinstance(count, int)}
        for name, stream in self._streams.items():
            self._fail_without_departed(name, stream)
        self._send_for_relief()

    def last_words(self) -> dict[str, Any]:
        """How far this task came in every stream; sends what waits, since a task that leaves waits for nobody."""
        for stream in self._streams.values():
            for sequence, operation in stream.pending.items():
                self._send(operation, sequence, operation.outbox.empty())
        streams = {name: stream.first_incomplete for name, stream in self._streams.items()}
        return {"streams": streams, "line": self.lines.own()}

    def tick(self) -> float:
        """Looks for operations that take long."""
        # Frequent ticks spare the next submission from waking the engine thread.
        is_waiting, self._has_submitted = self._has_submitted, False
        for stream in self._streams.values():
            for sequence, operation in list(stream.pending.items()):
                is_waiting = True
                waited = operation.waited_seconds
                if time.monotonic() >= operation.deadline and sequence in stream.pending:
                    self._time_out(stream, sequence)
                elif not operation.asked and waited >= min(_ASK_AFTER_SECONDS, operation.timeout_seconds / 4):
                    for rank in operation.ranks_to_ask():
                        self._mesh.send(rank, pack_body(Kind.ASK, 0, sequence, 0, operation.names))
                elif self.lines.are_exchanged and (absent := operation.rank_to_locate()) is not None:
                    self._mesh.send(absent, pack_body(Kind.WHERE, 0, sequence, 0, operation.names))
        self._send_for_relief()
        return TICK_SECONDS if is_waiting else 1.0

    def closed(self, error: Exception | None) -> None:
        """Fails what is pending, because nothing can be sent any more."""
        self._closed = self._closed or error or RuntimeError("The process group is closed.")
        text, me = str(self._closed), self._task_names[self._rank]
        self._fail_all(lambda operation: operation.error(errors.CollectiveError, text, me))

    # Parts of the above.

    def _post(self, operation: Operation, sequence: int, messages: Iterable[Message]) -> None:
        ready, to_ask = operation.outbox.offer(messages)
        for rank in to_ask:
            self._mesh.send(rank, pack_body(Kind.ASK, 0, sequence, 0, operation.names))
        self._send(operation, sequence, ready)

    def _note_joined(self, stream: Stream, sequence: int, peer: int) -> None:
        operation = stream.pending[sequence]
        if held := operation.outbox.peer_joined(peer):
            self._send(operation, sequence, held)

    def _send_for_relief(self) -> None:
        """Sends what was held back from peers that have caught up, those operations first that came first."""
        while self._budget.relieved:
            peer = self._budget.relieved.pop()
            for stream in self._streams.values():
                for sequence, operation in list(stream.pending.items()):
                    self._send(operation, sequence, operation.outbox.retry(peer))
                    self._finish_if_done(stream, sequence)

    def _send(self, operation: Operation, sequence: int, messages: Iterable[Message]) -> None:
        for peer, payload, hop, piece, borrowed, volatile in messages:
            body = pack_body(Kind.DATA, hop, sequence, piece, operation.names, operation.flag)
            # bfloat16 arrays have no buffer protocol; bytes always do.
            data: Any = payload if isinstance(payload, memoryview) else payload.view("uint8")
            if self._mesh.send_now(peer, body, data):
                continue
            tracker = self._mesh.send(peer, body, data.copy() if volatile else data, track=borrowed)
            if tracker is not None and borrowed:
                operation.trackers.append(tracker)

    def _deliver(self, stream: Stream, message: Message, head: Body) -> None:
        sequence = head.sequence
        operation = stream.pending[sequence]
        if head.signature != operation.signature:
            self._note_mismatch(stream, sequence, message.peer, head.signature)
            return
        operation.flag |= head.flag
        try:
            replies = operation.machine.receive(message)
        except ProtocolViolation as violation:
            peer = self._task_names[message.peer]
            failure = Failure(
                errors.CollectiveError, f"{peer} sent {violation} in {operation.signature}.", peer
            )
            self._fail_stream(stream, operation.stream, failure)
            return
        self._note_joined(stream, sequence, message.peer)
        if replies:
            self._post(operation, sequence, replies)

    def _finish_if_done(self, stream: Stream, sequence: int) -> None:
        operation = stream.pending.get(sequence)
        if operation is not None and operation.is_over and operation.mismatch is None:
            del stream.pending[sequence]
            operation.outbox.close()
            if operation.on_result is not None:
                operation.on_result(operation)
            operation.future.set_result(operation.machine.result(), operation.trackers)

    def _keep_early(self, stream: Stream, message: Message, head: Body) -> None:
        name = head.stream
        self._early_bytes += memoryview(message.payload).nbytes
        stream.early.setdefault(head.sequence, []).append((message, head))
        if self._early_bytes > self._early_limit_bytes:
            peer, me = self._task_names[message.peer], self._task_names[self._rank]
            text = (
                f"{peer} is so far ahead of {me} in stream {name!r} that {self._early_bytes} bytes are "
                f"buffered, more than the limit of {self._early_limit_bytes} bytes."
            )
            self._fail_stream(stream, name, Failure(errors.CollectiveError, text, peer))

    def _answer(self, stream: Stream, source: int, sequence: int, name: str, signature: str) -> None:
        if sequence >= stream.next_sequence:
            stream.askers.setdefault(sequence, set()).add(source)
            return
        operation = stream.pending.get(sequence)
        if operation is not None and operation.signature != signature:
            self._note_mismatch(stream, sequence, source, signature)
            return
        if operation is not None:
            self._note_joined(stream, sequence, source)
            self._finish_if_done(stream, sequence)
        self._mesh.send(source, pack_body(Kind.JOINED, 0, sequence, 0, pack_names(name, signature)))

    def _time_out(self, stream: Stream, sequence: int) -> None:
        operation = stream.pending[sequence]
        if operation.mismatch is not None:
            self._fail_on_mismatch(stream, sequence, *operation.mismatch, lines="")
            return
        error = operation.timeout_error(operation.waited_seconds)
        text = f"{error}{self.lines.compare(error.task) if operation.blocks_program else ''}"
        self._fail_stream(stream, operation.stream, Failure(type(error), text, error.task))

    def _note_mismatch(self, stream: Stream, sequence: int, peer: int, signature: str) -> None:
        operation = stream.pending[sequence]
        if not self.lines.are_exchanged:
            self._fail_on_mismatch(stream, sequence, peer, signature, lines="")
        elif operation.mismatch is None:
            operation.note_mismatch(peer, signature)
            self._mesh.send(peer, pack_body(Kind.WHERE, 0, sequence, 0, operation.names))

    def _has_entered(self, name: str, sequence: int) -> bool:
        """An operation of a stream that has ended counts as entered, because it cannot block a peer."""
        stream = self._streams.get(name) or Stream()
        count = self.num_in_mpi if name == _MPI_STREAM else stream.next_sequence
        return name in self._abandoned or stream.failure is not None or sequence < count

    def _report_position(self, peer: int, head: Body) -> None:
        """Answers with this task's line, and with what keeps it from entering the peer's operation."""
        blocker = None if self._has_entered(head.stream, head.sequence) else self._find_blocker(peer)
        body = pack_body(Kind.HERE, 0, head.sequence, 0, pack_names(head.stream, ""))
        payload = framing.pack_json({"line": self.lines.own(), "blocker": blocker})
        self._mesh.send(peer, body, memoryview(payload))

    def _find_blocker(self, peer: int) -> tuple[str, int, str, bool] | None:
        """Returns an operation in which the program waits for a peer."""
        for name, stream in self._streams.items():
            for sequence, operation in stream.pending.items():
                if operation.blocks_program and peer in operation.missing:
                    return name, sequence, operation.signature, operation.blocks_main_thread
        awaited = self.awaited_in_mpi
        return None if awaited is None else (_MPI_STREAM, *awaited, False)

    def _hear_position(self, stream: Stream, sequence: int, peer: int, fields: Mapping[str, Any]) -> None:
        operation, task = stream.pending[sequence], self._task_names[peer]
        self.lines.note(task, fields.get("line"))
        if operation.mismatch is not None:
            if operation.mismatch[0] == peer:
                self._fail_on_mismatch(stream, sequence, *operation.mismatch, lines=self.lines.compare(task))
            return
        match fields.get("blocker"):
            # The peer still waits if this task has not entered its operation since. Two steps do not prove a deadlock,
            # because their graphs may run independent operations in any order.
            case [str(name), int(number), str(signature), bool(blocks_main_thread)] if (
                operation.blocks_program
                and (blocks_main_thread or operation.blocks_main_thread)
                and not self._has_entered(name, number)
            ):
                text = operation.deadlock_text(peer, signature, self.lines.compare(task))
                failure = Failure(errors.SignatureMismatchError, text, task)
                self._fail_stream(self._streams.setdefault(name, Stream()), name, failure)
                self._fail_stream(stream, operation.stream, failure)
            case _:
                self.lines.report_wait(task, operation.waited_seconds, operation.timeout_seconds)

    def _fail_on_mismatch(self, stream: Stream, sequence: int, peer: int, signature: str, lines: str) -> None:
        operation = stream.pending[sequence]
        text = operation.mismatch_text(peer, signature, sequence, lines)
        failure = Failure(errors.SignatureMismatchError, text, self._task_names[peer])
        self._fail_stream(stream, operation.stream, failure)

    def _hear_failure(self, stream: Stream, source: int, payload: memoryview) -> None:
        fields = framing.unpack_json(payload)
        error_class = _STREAM_ERRORS.get(str(fields.get("error")), errors.CollectiveError)
        text = f"{self._task_names[source]} reports: {str(fields.get('text'))[:4000]}"
        # For the one that was blamed, the other side of the mismatch is the one that reports it.
        task = str(fields.get("task"))[:200]
        task = self._task_names[source] if task == self._task_names[self._rank] else task
        self._fail_stream(stream, "", Failure(error_class, text, task), tell=False)

    def _fail_stream(self, stream: Stream, name: str, failure: Failure, *, tell: bool = True) -> None:
        if stream.failure is not None:
            return
        stream.failure = failure
        if tell:
            fields = {"error": failure.error_class.__name__, "text": failure.text, "task": failure.task}
            payload = memoryview(framing.pack_json(fields))
            self._mesh.announce(pack_body(Kind.STREAM_FAILED, 0, 0, 0, pack_names(name, "")), payload)
        pending, stream.pending = stream.pending, {}
        for operation in pending.values():
            operation.outbox.close()
            error = operation.error(failure.error_class, failure.text, failure.task)
            self._record(error)
            operation.future.set_error(error)
        self._early_bytes -= stream.forget_early()

    def _fail_without_departed(self, name: str, stream: Stream) -> None:
        """Fails the operations that need a task which left the group or the stream."""
        if not self._left and not stream.abandoned_from:
            return
        for sequence, operation in list(stream.pending.items()):
            for rank in sorted(operation.missing):
                error: errors.CollectiveError
                if sequence >= stream.abandoned_from.get(rank, sequence + 1):
                    error = operation.abandoned_error(rank, stream.reasons.get(rank, ""))
                elif rank in self._left and sequence >= self._left[rank].get(name, 0):
                    error = operation.left_error(rank, self.lines.compare(self._task_names[rank]))
                else:
                    continue
                del stream.pending[sequence]
                operation.outbox.close()
                self._record(error)
                operation.future.set_error(error)
                break

    def _fail_all(self, make_error) -> None:
        for stream in self._streams.values():
            pending, stream.pending = stream.pending, {}
            for operation in pending.values():
                error = make_error(operation)
                if self._closed is None:
                    self._record(error)
                operation.future.set_error(error)
            self._early_bytes -= stream.forget_early()

    def _record(self, error: Exception) -> None:
        # That a stream is not read any more is news to its readers alone.
        if isinstance(error, StreamAbandoned) or self._closed is not None:
            return
        if isinstance(error, errors.CollectiveError):
            self.last_failure = error
