"""What is one operation, and how does it fail? Every error text of the collectives is made here."""

from __future__ import annotations

import dataclasses
import functools
import threading
import time
from collections.abc import Callable
from typing import Any

from tfdist_ext._src.base import errors
from tfdist_ext._src.collectives.future import Future, StreamAbandoned
from tfdist_ext._src.collectives.lines import REMEDY, explain_mismatch
from tfdist_ext._src.collectives.message import Collective, pack_names
from tfdist_ext._src.collectives.outbox import Outbox
from tfdist_ext._src.collectives.transport import topology
from tfdist_ext._src.collectives.transport.links import Tracker

# How long a task waits beyond the deadline of the task that knows who is absent, for the error of that task.
_REPORT_SECONDS = 2.0
_FIRST_QUESTION_SECONDS, _LONGEST_PAUSE_SECONDS = 1.0, 30.0


def is_background(stream: str) -> bool:
    """Returns whether a stream runs ahead of or behind the program, as input and the commit of a checkpoint do."""
    return stream.startswith("input/") or "/commit" in stream


@functools.lru_cache(maxsize=1024, typed=True)
def _signature_and_names(kind: str, name: str, details: str, stream: str) -> tuple[str, tuple[int, bytes]]:
    signature = f"{kind} {name!r} {details}".rstrip()
    return signature, pack_names(stream, signature)


@dataclasses.dataclass
class Operation:
    """One collective that this task has entered.

    Attributes:
        kind: For instance "all_reduce".
        name: The caller's name for it.
        stream: Name of the stream it belongs to.
        details: What must be equal on all tasks besides kind and name, for instance "float32[3] sum".
        machine: The state machine that does it.
        step: Training step, counted since this start, or None.
        timeout_seconds: Seconds until it fails.
        task_names: Names of all tasks, by rank.
        rank: This task.
        outbox: What it has to send, and who is known to have entered it too.
        flag: The OR of this task's flag and those received so far; see `flags.py`.
        on_result: Called before the result is handed out.
        mismatch: A rank that has entered another operation, and its signature. The error waits for that rank's line.
    """

    kind: str
    name: str
    stream: str
    details: str
    machine: Collective
    step: int | None
    timeout_seconds: float
    task_names: tuple[str, ...]
    rank: int
    outbox: Outbox
    flag: bool = False
    on_result: Callable[[Operation], None] | None = None
    mismatch: tuple[int, str] | None = None

    def __post_init__(self):
        self.signature, self.names = _signature_and_names(self.kind, self.name, self.details, self.stream)
        self.begin = time.monotonic()
        self.future = Future(self.timeout_error)
        self.asked = False
        self.deadline = self.begin + self.timeout_seconds
        self._witness: int | None = None
        self._next_question_seconds = _FIRST_QUESTION_SECONDS
        self.trackers: list[Tracker] = []

    @property
    def waited_seconds(self) -> float:
        """Seconds since the task entered it."""
        return time.monotonic() - self.begin

    @property
    def missing(self) -> set[int]:
        """Ranks that it still needs: for what they send, or to take what waits for them here."""
        return set(self.machine.missing) | self.outbox.waiting_for

    @property
    def is_over(self) -> bool:
        """Whether this task has its result and owes nothing to the others."""
        return self.machine.done and self.outbox.is_empty

    def ranks_to_ask(self) -> set[int]:
        """Returns the ranks to ask whether they have entered, once the operation takes long.

        If many are missing, only the lowest rank asks them all. It is the witness for the others, who ask only it.
        """
        self.asked, missing = True, self.missing
        if not topology.is_large(len(missing) + 1) or self.rank < min(missing):
            return missing
        self._witness = min(missing)
        return {self._witness}

    def note_answer(self, rank: int) -> None:
        """Leaves the timeout to the witness, if it is the rank that has answered."""
        if rank == self._witness and self.mismatch is None:
            self.deadline = time.monotonic() + self.timeout_seconds + _REPORT_SECONDS

    def note_mismatch(self, rank: int, signature: str) -> None:
        """Gives a rank that has entered another operation a short time to report its line."""
        self.mismatch, self.deadline = (rank, signature), time.monotonic() + _REPORT_SECONDS

    @property
    def blocks_main_thread(self) -> bool:
        """Whether the main thread is waiting for it."""
        return self.future.waiting_thread == threading.main_thread().ident

    @property
    def blocks_program(self) -> bool:
        """Whether the program is waiting for it, in the main thread or in a step on one of TensorFlow's threads."""
        if self.future.waiting_thread is None or is_background(self.stream):
            return False
        return self.blocks_main_thread or self.stream.startswith("step")

    def rank_to_locate(self) -> int | None:
        """Returns an absent rank to ask where it is, at growing intervals while this operation blocks the program."""
        waited = self.waited_seconds
        if waited < self._next_question_seconds or not self.blocks_program:
            return None
        self._next_question_seconds = waited + min(waited, _LONGEST_PAUSE_SECONDS)
        return min(self._absent, default=None)

    @property
    def _absent(self) -> set[int]:
        return (self.missing if self._witness is None else {self._witness}) - self.outbox.joined

    def timeout_error(self, waited_seconds: float) -> errors.CollectiveTimeoutError:
        """Nobody is dead, but it takes too long."""
        absent = [self.task_names[rank] for rank in sorted(self._absent)]
        if absent:
            text = f"{topology.listed(absent)} did not join {self._where} within {waited_seconds:.1f} s of {self._me}."
        elif self._witness is not None:
            text = (
                f"{self._where} did not finish on {self._me} within {waited_seconds:.1f} s. The log of "
                f"{self.task_names[self._witness]} names any task that has not joined it."
            )
        else:
            text = (
                f"{self._where} did not finish on {self._me} within {waited_seconds:.1f} s, although every "
                "task has joined it: the network is too slow for this much data, or a task is too busy to "
                "respond."
            )
        return errors.CollectiveTimeoutError(text, **self._facts(absent[0] if absent else "", waited_seconds))

    def lost_error(self, rank: int, reason: str, *, earlier: bool = False) -> errors.PeerLostError:
        """A task that everybody needs died, now or `earlier`."""
        peer = self.task_names[rank]
        if earlier:
            text = f"{self._me} cannot run {self._where}: {peer} was already lost ({reason})."
        else:
            waited = f"{self.waited_seconds:.1f} s"
            text = f"{self._me} lost {peer} ({reason}) after waiting {waited} in {self._where}."
        return errors.PeerLostError(text, **self._facts(peer))

    def left_error(self, rank: int, lines: str) -> errors.PeerLostError:
        """A task that this operation needs has announced its end."""
        peer = self.task_names[rank]
        text = (
            f"{peer} left the group (its program ended, failed or closed the group), but {self._me} still needs it in "
            f"{self._where}, where it waited {self.waited_seconds:.1f} s.{lines} Check its output, and that all tasks "
            "make the same calls and run the same number of steps."
        )
        return errors.PeerLostError(text, **self._facts(peer))

    def abandoned_error(self, rank: int, reason: str = "") -> StreamAbandoned:
        """A task, perhaps this one, takes no more part in the stream."""
        peer = self.task_names[rank]
        error = StreamAbandoned(f"{peer} has abandoned the stream of {self._where}.", **self._facts(peer))
        error.reason = reason
        return error

    def mismatch_text(self, rank: int, signature: str, sequence: int, lines: str) -> str:
        """Another task has entered something else."""
        text = (
            f"Operation {sequence} of stream {self.stream!r} is {self.signature} on {self._me}, but {signature} on "
            f"{self.task_names[rank]}. All tasks must enter the same operations in the same order, with tensors of "
            "the same dtype and shape."
        )
        return explain_mismatch(text, lines)

    def deadlock_text(self, rank: int, signature: str, lines: str) -> str:
        """Another task waits for this one in another stream."""
        return (
            f"The workers have taken different paths, and wait for each other.{lines} {REMEDY} "
            f"{self.task_names[rank]} waits in {signature}."
        )

    def error(
        self, error_class: type[errors.CollectiveError], text: str, task: str
    ) -> errors.CollectiveError:
        """An error of the stream, which all its operations share."""
        return error_class(f"{text} (Seen by {self._me} in {self._where}.)", **self._facts(task))

    @property
    def _me(self) -> str:
        return self.task_names[self.rank]

    @property
    def _where(self) -> str:
        # A restored run counts on from its checkpoint, which the group knows nothing of.
        at_step = "" if self.step is None else f" at step {self.step} since this start"
        return f"{self.kind} {self.name!r}{at_step}"

    def _facts(self, task: str, waited_seconds: float | None = None) -> dict[str, Any]:
        waited = self.waited_seconds if waited_seconds is None else waited_seconds
        return {"task": task, "collective": self.name, "step": self.step, "waited_seconds": waited}
