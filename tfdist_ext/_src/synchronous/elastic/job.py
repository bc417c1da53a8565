"""Tracks where the program is, and lets a worker without state skip to where the others are.

A worker that starts late runs the same script. Its Keras loops read the input but skip their steps and callbacks, until
they reach the training step at which the group admits it.
"""

from __future__ import annotations

import dataclasses
import json
import math
import time
import weakref
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple, Protocol, TypeVar

import keras
import numpy as np

from tfdist_ext._src.base import errors
from tfdist_ext._src.base.contracts import ElasticJob
from tfdist_ext._src.checkpoint.state.callback_states import Baselines
from tfdist_ext._src.collectives.elastic.options import EvictStragglers
from tfdist_ext._src.collectives.elastic.session import LeftBehind, Session
from tfdist_ext._src.collectives.elastic.waiting import Following
from tfdist_ext._src.collectives.process_group import ProcessGroup
from tfdist_ext._src.synchronous.elastic.health import Health

_T = TypeVar("_T")
_SHORT_LAG_SECONDS = 0.5
# A spare interrupts its wait this often to read the input that the group has used meanwhile.
_READY_SECONDS = 5.0


class Position(NamedTuple):
    """A training step: the number of the Keras loop in the program, its epoch, and the step of that epoch."""

    loop: int
    epoch: int
    step: int


@dataclasses.dataclass(frozen=True)
class Progress:
    """What a worker needs to catch up.

    Attributes:
        seed: Of the job. It orders unseeded shuffles.
        position: The training step that the group has started.
        journal: The outcome of each earlier loop.
    """

    seed: int
    position: Position
    journal: list[Any]


class Transfer(Protocol):
    """Copies the training state of one step from the leader to new members."""

    def check(self) -> None:
        """Raises `StopIteration` if the input has ended, so that this is no step."""

    def send(self, group: ProcessGroup) -> None:
        """Runs on the leader, which is the group's first task."""

    def receive(self, group: ProcessGroup) -> None:
        """Runs on the new members."""


class Job(ElasticJob):
    """This process's place in an elastic job.

    Args:
        session: The workers.
        evict: The eviction rule, or None.

    Attributes:
        session: The workers.
        journal: The outcome of each Keras loop that has ended, as JSON values.
        models: The models of those loops and of the current one, by the number of their first loop.
        callback_baselines: See `CallbackStates`.
        is_between_loops: Whether the last loop ended normally and no other has begun.
        has_joined: Whether this worker has ever received the state of a group that trained without it.
        on_skipping: Called when this worker turns out to be behind.
    """

    def __init__(self, session: Session, evict: EvictStragglers | None):
        self.session = session
        self.journal: list[Any] = []
        self.models: weakref.WeakValueDictionary[int, keras.Model] = weakref.WeakValueDictionary()
        self.callback_baselines: Baselines = {}
        self.is_between_loops = self.has_joined = False
        self.on_skipping: Callable[[], None] = lambda: None
        self._health = evict and Health(session, evict)
        self._seed: int | None = None
        self._position: Position | None = None
        self._target: Progress | None = None
        self._admitted_count: int | None = None
        # When the target was received, and how long it took to reach the one before.
        self._heard_at, self._lag_seconds = 0.0, math.inf
        session.waiting.rendezvous.describe_progress = self._describe_progress

    @property
    def task_name(self) -> str:
        """See `ElasticJob`."""
        return self.session.waiting.name

    @property
    def is_leader(self) -> bool:
        """See `ElasticJob`."""
        return self.session.is_leader

    @property
    def deputy_of(self) -> str | None:
        """See `ElasticJob`."""
        group, generation = self.session.group, self.session.generation
        if generation is None or self.is_skipping:
            return None
        leader, *others = (process.worker for process in generation.processes)
        deputy = next(
            (one for one in others if group.hosts.of_rank[one] != group.hosts.of_rank[leader]), None
        )
        return group.task_names[leader] if deputy == group.rank else None

    @property
    def is_skipping(self) -> bool:
        """See `ElasticJob`."""
        return self.session.count is None

    @property
    def seed(self) -> int | None:
        """See `ElasticJob`."""
        if self._seed is None and not self.is_skipping and self.session.generation is not None:
            self._seed = self.session.generation.job
        return self._seed

    def any(self, value: bool) -> bool:
        """See `ElasticJob`."""
        total = self.run(
            lambda: self.session.group.all_reduce(np.array([value], np.int64), name="elastic/any")
        )
        return total is None or bool(total[0])

    # Transactions. All of them do nothing on a worker that is behind.

    def run(self, function: Callable[[], _T]) -> _T | None:
        """Runs a transaction; see `Session.transact`."""
        return self._unless_behind(lambda: self.session.transact(function))

    def agree(self, function: Callable[[ProcessGroup], None]) -> None:
        """Runs a function of the members; see `Session.agree`."""
        self._unless_behind(lambda: self.session.agree(function))

    def train(self, epoch: int, step: int, function: Callable[[], _T], transfer: Transfer) -> _T | None:
        """Runs a training step at which workers can join. Returns None if the group has run it without this one."""
        position = Position(len(self.journal), epoch, step)

        def admit() -> tuple[bytes, Callable[[ProcessGroup], None]]:
            transfer.check()
            return json.dumps(self._describe(position)).encode(), transfer.send

        while True:
            if self.is_skipping and not self._join(position, transfer):
                return None
            if self._health:
                self._health.check()
            try:
                result = self.session.transact(function, admit)
            except LeftBehind:
                self._begin_skipping()
            else:
                self._position = position
                return result

    def _unless_behind(self, function: Callable[[], _T]) -> _T | None:
        if not self.is_skipping:
            try:
                return function()
            except LeftBehind:
                self._begin_skipping()
        return None

    # Catching up.

    def regroup(self, *, is_behind: bool) -> None:
        """Lets the members that are behind catch up with the others. Runs on all of them."""
        self.session.regroup(keeps_state=not is_behind)
        if is_behind:
            self._begin_skipping()

    def wait_for_loop(self, number: int) -> None:
        """Returns once the group has trained in that loop or a later one, or at once if this worker has state."""
        while self.is_skipping and (self._target is None or self._target.position.loop < number):
            self._follow(Following(lambda progress, _: progress["position"][0] >= number))

    @property
    def is_skipping_loop(self) -> bool:
        """Whether the group is known to have finished the current loop without this worker."""
        return (
            self.is_skipping and self._target is not None and self._target.position.loop > len(self.journal)
        )

    @property
    def skipped_outcome(self) -> Any:
        """The group's outcome of the current loop; requires `is_skipping_loop`."""
        assert self._target is not None
        return self._target.journal[len(self.journal)]

    def _begin_skipping(self) -> None:
        self._target = self._admitted_count = None
        self._lag_seconds = math.inf
        self.on_skipping()

    def _join(self, position: Position, transfer: Transfer) -> bool:
        """Returns False if the group is past this step, and True once this worker has the group's state for it."""
        while self.is_skipping:
            if self._target is not None and position < self._target.position:
                return False
            if self._admitted_count is None:
                self._follow(self._following_at(position))
                continue
            assert self._target is not None
            if position != self._target.position:
                raise self._cannot_join(
                    f"it has read the input up to {position}, past their {self._target.position}"
                )
            count, self._admitted_count = self._admitted_count, None
            self.has_joined = True
            self.session.enter(count, transfer.receive)
        return True

    def _following_at(self, position: Position) -> Following:
        """Asks for admission only once catching up any further would hardly shorten the group's pause."""
        lag, earlier = time.monotonic() - self._heard_at, self._lag_seconds
        if self._target is not None and self._target.position == position:
            self._lag_seconds = lag
            if lag < _SHORT_LAG_SECONDS or lag > 0.7 * earlier:
                return Following(lambda _, seconds: seconds >= _READY_SECONDS, is_ready=True)
        return Following(lambda progress, _: Position(*progress["position"]) >= position)

    def _follow(self, following: Following) -> None:
        if self._admitted_count is not None:
            assert self._target is not None
            raise self._cannot_join(f"its `fit` has ended, and they train at {self._target.position}")
        fields, self._admitted_count = self.session.follow(following)
        self._heard_at = time.monotonic()
        self._target = Progress(fields["seed"], Position(*fields["position"]), fields["journal"])
        if self._seed not in (None, self._target.seed):
            raise self._cannot_join("they have restarted, and it follows the earlier run")
        self._seed = self._target.seed

    def _cannot_join(self, reason: str) -> errors.WorkersLostError:
        return errors.WorkersLostError(
            f"{self.task_name} cannot join the other workers, because {reason}. They continue to train. Restart this "
            "worker with the same script, arguments and checkpoint directory as theirs."
        )

    def _describe_progress(self) -> Mapping[str, Any] | None:
        return None if self.is_skipping or self._position is None else self._describe(self._position)

    def _describe(self, position: Position) -> Mapping[str, Any]:
        return {"seed": self.seed, "position": position, "journal": self.journal[: position.loop]}
