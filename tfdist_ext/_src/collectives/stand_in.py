"""A process group without connections, in which a worker prepares itself while the others train."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, NoReturn

import numpy as np

from tfdist_ext._src.base import errors
from tfdist_ext._src.collectives.future import Future
from tfdist_ext._src.collectives.hosts import Hosts
from tfdist_ext._src.collectives.process_group import ProcessGroup

# These compare the workers, or send values that each can compute. They are repeated or checked in the real group.
_COMPARISONS = (
    "callbacks/",
    "input/",
    "model/",
    "program/",
    "script",
    "start of fit",
    "step check",
    "strategy/",
    "variable/",
    "warnings",
)


class StandIn(ProcessGroup):
    """Answers comparisons as if all workers were equal to this one, until `take_over` connects it.

    Attributes:
        is_in_step: Whether any other collective raises `PeerLostError`, instead of calling `give_up`.
        give_up: Ends the process, given what needs the other workers.
    """

    is_in_step = False
    give_up: Callable[[str], NoReturn]

    @classmethod
    def of(
        cls, rank: int, task_names: Sequence[str], hosts: Hosts, give_up: Callable[[str], NoReturn]
    ) -> StandIn:
        """Returns the group of one task."""
        group = cls.connect(["127.0.0.1:1"], 0, task_names=[task_names[rank]])
        assert isinstance(group, cls)
        group.rank, group.size, group.task_names, group.hosts = (
            rank,
            len(task_names),
            tuple(task_names),
            hosts,
        )
        group.give_up = give_up
        return group

    def submit_all_gather(self, array: Any, *, name: str, stream: str = "step") -> Future:
        """See `ProcessGroup`."""
        return self._answer(name, [np.array(array)] * self.size)

    def submit_all_gather_bytes(
        self, payload: bytes, *, name: str, stream: str = "step", timeout_seconds: float | None = None
    ) -> Future:
        """See `ProcessGroup`."""
        return self._answer(name, [payload] * self.size)

    def submit_broadcast(self, array: Any, *, root: int = 0, name: str, stream: str = "step") -> Future:
        """See `ProcessGroup`."""
        return self._answer(name, np.array(array))

    def post_notice(self, key: str, payload: bytes) -> None:
        """Does nothing."""

    def take_notice(self, key: str, timeout_seconds: float | None = None) -> None:
        """Returns None at once."""

    def _submit(self, kind: str, name: str, *args: Any, **kwargs: Any) -> NoReturn:
        self._refuse(name)

    def _answer(self, name: str, result: object) -> Future:
        if not name.startswith(_COMPARISONS):
            self._refuse(name)
        future = Future(lambda _: TimeoutError())
        future.set_result(result)
        return future

    def _refuse(self, name: str) -> NoReturn:
        if self.is_in_step:
            raise errors.PeerLostError(f"{self.task_names[self.rank]} has not joined the other workers yet.")
        self.give_up(f"the collective {name!r}")
