"""Who is there, slow, lost or back, and who is given up?

One account of all tasks, told of what happens and of the time, and asked what is to be done: pure. `worker_threads.py`
makes the calls, looks whether tasks answer, and does as it is told here.
"""

from __future__ import annotations

import dataclasses
import enum
from collections.abc import Mapping
from typing import NamedTuple

from tfdist_ext._src.cluster.specification import Task

# A worker whose calls fail so often in a row is taken for dead, though something listens at its address.
_MOST_FAILURES_IN_A_ROW = 5
# After so many failed connections in a row a worker that listens is no longer worth waiting for alone.
_MOST_CONNECTIONS_IN_A_ROW = 5
_FIRST_PAUSE_SECONDS = 0.1
_LONGEST_PAUSE_SECONDS = 2.0
_SAY_AFTER_SECONDS = 5.0
_SAY_AGAIN_SECONDS = 30.0


class Do(enum.Flag):
    """What is to be done now, perhaps several things."""

    NOTHING = 0
    TELL_LOST = enum.auto()
    """Nobody waits for the worker any more: its jobs are given to others."""
    TELL_JOINED = enum.auto()
    """The worker may be given jobs again."""
    PROBE = enum.auto()
    """Give it a small call: its outcome says what is the matter."""
    HANG_UP = enum.auto()
    """Cut its connections: its calls would wait for ever."""
    CONNECT = enum.auto()
    """It is dead, or as good as dead: connect to it again."""
    TRY_AGAIN = enum.auto()
    """Everybody listens, but the call did not come through: leave it alone for `pause` seconds."""
    BLAME_JOB = enum.auto()
    """No task is to blame: what was asked for cannot be done."""
    GIVE_UP = enum.auto()
    """Nobody else is there, and this worker, though it listens, cannot be used."""


class Failure(NamedTuple):
    """How a call of a worker failed.

    Attributes:
        is_remote: Whether TensorFlow failed, and not the program of this process.
        unreachable: Whether the call did not come through.
        forgot: Whether the worker does not know what was made on it.
        answers: Whether it answers now.
        servers_are_reached: False while a parameter server cannot be reached, which fails the calls of good workers.
    """

    is_remote: bool
    unreachable: bool
    forgot: bool
    answers: bool
    servers_are_reached: bool = True


@dataclasses.dataclass
class _Member:
    """What is known of one worker.

    Attributes:
        answered: When it last answered.
        is_there: False from its death until it is connected again.
        is_slow: True while a call lasts that nobody waits for any more.
        is_leaving: True while it is taken out of TensorFlow's list.
        has_notice: True from when its batches are handed back after SIGTERM until its replacement is connected.
        is_cut_off: True when its own thread does not know yet that it was left out of that list, or cut off.
        calls: Which of its two threads is in a call, and since when.
        failures: Calls that failed in a row.
        connections: Connections in a row that were of no use.
        incarnation: How often it came back.
    """

    answered: float
    is_there: bool = True
    is_slow: bool = False
    is_leaving: bool = False
    has_notice: bool = False
    is_cut_off: bool = False
    calls: dict[bool, float] = dataclasses.field(default_factory=dict)
    failures: int = 0
    connections: int = 0
    incarnation: int = 0

    @property
    def is_present(self) -> bool:
        return self.is_there and not (self.is_slow or self.has_notice)


class Workers:
    """Keeps account of the workers.

    Args:
        number: How many there are.
        now: The time, in seconds.

    Attributes:
        timeout_seconds: A call that lasts longer is not waited for, and a worker that does not answer for so long is
            taken for dead.
    """

    def __init__(self, number: int, now: float):
        self.timeout_seconds = 60.0
        self._members = [_Member(now) for _ in range(number)]

    # --- asked -------------------------------------------------------------------------------------------------------
    def present(self) -> list[int]:
        """Returns the workers that are there and answer."""
        return [index for index, member in enumerate(self._members) if member.is_present]

    def there(self) -> list[int]:
        """Returns the workers that are not known to be dead."""
        return [index for index, member in enumerate(self._members) if member.is_there]

    def absent(self) -> dict[int, str]:
        """Returns the other ones, and "slow" or "" for each."""
        return {
            index: "slow" if member.is_there and not member.has_notice else ""
            for index, member in enumerate(self._members)
            if not member.is_present
        }

    def failing(self) -> list[int]:
        """Returns the workers that are absent, or whose last call or connection failed."""
        return [
            index
            for index, member in enumerate(self._members)
            if not member.has_notice and (member.failures or member.connections or not member.is_present)
        ]

    def incarnations(self) -> dict[int, int]:
        """Returns for those that are present how often they came back."""
        return {index: self._members[index].incarnation for index in self.present()}

    def incarnation(self, index: int) -> int | None:
        """Returns how often a worker came back, or None while it is known to be dead."""
        member = self._members[index]
        return member.incarnation if member.is_there else None

    def has_notice(self, index: int) -> bool:
        """Returns whether a worker is leaving, or has left, because of SIGTERM."""
        return self._members[index].has_notice

    def is_calling(self, index: int) -> bool:
        """Returns whether a call to a worker is in flight."""
        return bool(self._members[index].calls)

    def is_watched(self, index: int) -> bool:
        """Whether somebody has to look if a worker answers: its calls have no deadline of their own."""
        return self._members[index].is_there or self._members[index].is_leaving

    def connections(self, index: int) -> int:
        """Returns how many connections in a row were of no use."""
        return self._members[index].connections

    # --- told of calls -----------------------------------------------------------------------------------------------
    def call_begins(self, index: int, fetches: bool, now: float) -> None:
        """A thread of a worker begins a call; `fetches` says which one."""
        self._members[index].calls[fetches] = now

    def time_call_from(self, index: int, began: float) -> None:
        """Changes when a worker's current call is taken to have begun. Infinity exempts it from the timeout."""
        if False in (calls := self._members[index].calls):
            calls[False] = began

    def call_succeeded(self, index: int) -> None:
        """A worker did what it was asked for."""
        member = self._members[index]
        member.failures = member.connections = 0

    def call_returned(self, index: int, fetches: bool) -> None:
        """A call is over, one way or the other: nobody waits for it."""
        self._members[index].calls.pop(fetches, None)

    def call_ends(self, index: int, fetches: bool) -> Do:
        """A call is over, and what followed from it is done: a slow worker has answered."""
        self.call_returned(index, fetches)
        member = self._members[index]
        if member.has_notice or not (member.is_slow and member.is_there):
            return Do.NOTHING
        member.is_slow = False
        return Do.TELL_JOINED

    def call_failed(self, index: int, fetches: bool, failure: Failure) -> Do:
        """A call failed, and no parameter server is to blame.

        Args:
            index: The worker.
            fetches: Which of its threads.
            failure: What is known of the failure.
        """
        member = self._members[index]
        dead = failure.is_remote and (member.is_cut_off or failure.forgot or not failure.answers)
        unreachable = failure.unreachable
        if fetches and (dead or unreachable):
            return Do.PROBE
        if not dead and unreachable:
            member.failures += 1
            if not failure.servers_are_reached:
                member.failures = min(member.failures, _MOST_FAILURES_IN_A_ROW - 1)
            dead = member.failures >= _MOST_FAILURES_IN_A_ROW
            if not dead:
                return Do.TRY_AGAIN
        if not dead:
            return Do.BLAME_JOB
        member.is_there = False
        return Do.CONNECT

    def pause(self, index: int) -> float:
        """Returns for how many seconds a worker is left alone after a call that did not come through."""
        return min(_FIRST_PAUSE_SECONDS * 2 ** self._members[index].failures, _LONGEST_PAUSE_SECONDS)

    # --- told of looks -----------------------------------------------------------------------------------------------
    def seen(self, index: int, *, answers: bool, listens: bool, now: float) -> tuple[Do, str]:
        """Somebody has looked at a worker.

        Args:
            index: The worker.
            answers: Whether its server answers.
            listens: Whether at least something listens at its address.
            now: The time, in seconds.

        Returns:
            What to do, and why.
        """
        member = self._members[index]
        if member.has_notice and member.is_there and not member.calls and answers:
            # The answer may be that of the replacement, which only a call reveals.
            member.answered = now
            return Do.PROBE, "has received SIGTERM"
        if answers:
            member.answered = now
            if any(now - began > self.timeout_seconds for began in list(member.calls.values())):
                return self._stop_waiting(member), f"needs more than {self.timeout_seconds:g} s"
            return Do.NOTHING, ""
        if member.is_there and not member.calls and not listens:
            return Do.PROBE, "died while it had nothing to do"
        if now - member.answered > self.timeout_seconds:
            # Whatever was new to the chief meanwhile has not come there: the next failure means a new connection.
            stops = self._stop_waiting(member)
            member.is_cut_off = True
            # Again and again, because TensorFlow connects again.
            return stops | Do.HANG_UP, "does not answer; its connections are cut"
        return Do.NOTHING, ""

    def looked_at_unused(self, index: int, answers: bool, now: float) -> Do:
        """Records a probe of a worker before the first job. An unresponsive worker blocks new functions."""
        member = self._members[index]
        if answers:
            member.answered = now
        return Do.HANG_UP if now - member.answered > self.timeout_seconds else Do.NOTHING

    def notice(self, index: int, incarnation: int) -> Do:
        """A worker has received SIGTERM. It gets no more jobs, and its exit counts against no limit."""
        member = self._members[index]
        if member.incarnation != incarnation or not member.is_there or member.has_notice:
            return Do.NOTHING
        member.has_notice = member.is_cut_off = True
        member.failures = member.connections = 0
        return Do.TELL_LOST

    def _stop_waiting(self, member: _Member) -> Do:
        if not member.is_present:
            return Do.NOTHING
        member.is_slow = True
        return Do.TELL_LOST | Do.PROBE

    # --- told of connections -----------------------------------------------------------------------------------------
    def leaves(self, index: int, is_leaving: bool) -> None:
        """A worker is being taken out of TensorFlow's list, or that is over."""
        self._members[index].is_leaving = is_leaving

    def to_leave_out(self, answering: Mapping[int, bool], joining: int | None) -> tuple[set[int], list[int]]:
        """Returns the workers that TensorFlow's list must not have, and those to probe: they do not know it yet.

        Args:
            answering: Of those in `there()` whether each answers now.
            joining: One that is being connected, or None.
        """
        absent, unaware = set(), []
        for index, member in enumerate(self._members):
            if index == joining:
                member.is_cut_off = False
            elif not answering.get(index, False):
                absent.add(index)
                if member.is_there:
                    member.is_cut_off = True
                    unaware.append(index)
        return absent, unaware

    def first_pause(self, index: int) -> float:
        """Returns how long to wait after the first connection that fails; each later wait is twice as long."""
        return _FIRST_PAUSE_SECONDS * 2 ** min(self._members[index].connections, 5)

    def next_pause(self, pause: float) -> float:
        """Returns the wait after the next connection that fails."""
        return min(2 * pause, _LONGEST_PAUSE_SECONDS)

    def connection_tried(self, index: int, listens: bool) -> Do:
        """A connection was tried; whether it is of use the next call will show.

        Args:
            index: The worker.
            listens: Whether something listens at its address.
        """
        member = self._members[index]
        member.connections += listens
        useless = member.connections >= _MOST_CONNECTIONS_IN_A_ROW and not self.present()
        return Do.GIVE_UP if useless else Do.NOTHING

    def connected(self, index: int, now: float) -> None:
        """A worker is there again, and knows nothing of what was made on it."""
        member = self._members[index]
        member.incarnation += 1
        member.answered = now
        member.has_notice = False
        member.is_there, member.is_slow, member.failures = True, False, 0


class Servers:
    """Keeps account of the parameter servers: nobody else has what is on one of them.

    Args:
        addresses: The servers, and where they are.
        now: The time, in seconds.

    Attributes:
        patience_seconds: One that does not answer for so long is given up.
    """

    def __init__(self, addresses: Mapping[Task, str], now: float):
        self.patience_seconds = 600.0
        self._addresses = dict(addresses)
        self._answered = dict.fromkeys(addresses, now)
        self._silence = dict.fromkeys(addresses, 0.0)
        self._next_words = dict.fromkeys(addresses, now + _SAY_AFTER_SECONDS)

    def seen(self, task: Task, answers: bool, now: float) -> str | None:
        """Somebody has looked at a server.

        Args:
            task: The server.
            answers: Whether it answers.
            now: The time, in seconds.

        Returns:
            The sentence to announce: after 5 seconds of silence, then every 30; else None.
        """
        if answers:
            self._answered[task], self._silence[task] = now, 0.0
            self._next_words[task] = now + _SAY_AFTER_SECONDS
            return None
        self._silence[task] = now - self._answered[task]
        if now < self._next_words[task]:
            return None
        self._next_words[task] = now + _SAY_AGAIN_SECONDS
        return (
            f"{task} at {self._addresses[task]} does not answer ({self._silence[task]:.0f} s); training waits "
            f"{self.patience_seconds:g} s for it."
        )

    def given_up(self, after_seconds: float | None = None) -> dict[Task, float]:
        """Returns those that were silent for too long when they were last looked at, and for how many seconds.

        Args:
            after_seconds: What is too long; None for `patience_seconds`.
        """
        most = self.patience_seconds if after_seconds is None else after_seconds
        return {task: seconds for task, seconds in self._silence.items() if seconds > most}
