"""Runs collectives among some tasks of a process group, over the group's connections."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from tfdist_ext._src.collectives.future import Future
from tfdist_ext._src.collectives.message import Collective, Message
from tfdist_ext._src.collectives.process_group import ProcessGroup
from tfdist_ext._src.collectives.transport.framing import ProtocolViolation


class Subgroup(ProcessGroup):
    """A view of a group with its own ranks and streams. Creating it needs no communication.

    The loss of any task of the whole group fails the operations of its subgroups.

    Args:
        parent: The whole group, or another subgroup.
        ranks: The members' ranks in `parent`, including this task's.
    """

    def __init__(self, parent: ProcessGroup, ranks: Sequence[int]):
        vars(self).update(vars(parent))
        self._parent, self._ranks = parent, tuple(ranks)
        self._suffix = f" of {list(ranks)}"
        self.rank, self.size = self._ranks.index(parent.rank), len(ranks)
        self.task_names = tuple(parent.task_names[rank] for rank in ranks)
        self.hellos = [parent.hellos[rank] for rank in ranks]
        self._set_hosts(parent.hosts.among(ranks))

    @property
    def step(self) -> int | None:
        """The training step of the whole group."""
        return self._parent.step

    @step.setter
    def step(self, value: int | None) -> None:
        self._parent.step = value

    @property
    def departed_tasks(self) -> list[str]:
        """The tasks that have left the whole group."""
        return self._parent.departed_tasks

    @property
    def interrupted_tasks(self) -> list[str]:
        """The interrupted tasks of the whole group."""
        return self._parent.interrupted_tasks

    def abandon(self, stream: str) -> None:
        """See `ProcessGroup.abandon`."""
        self._parent.abandon(stream + self._suffix)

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
        stream, machine = stream + self._suffix, _Renumbered(machine, self._ranks)
        return self._parent._submit(kind, name, stream, details, machine, num_bytes, timeout_seconds)


class _Renumbered:
    """Translates between the ranks of a subgroup's collective and those of the parent."""

    def __init__(self, machine: Collective, ranks: tuple[int, ...]):
        self._machine, self._ranks = machine, ranks

    @property
    def done(self) -> bool:
        return self._machine.done

    @property
    def missing(self) -> set[int]:
        return {self._ranks[rank] for rank in self._machine.missing}

    def start(self) -> list[Message]:
        return self._outgoing(self._machine.start())

    def receive(self, message: Message) -> list[Message]:
        if message.peer not in self._ranks:
            raise ProtocolViolation("a message for a subgroup that it is not in")
        return self._outgoing(self._machine.receive(Message(self._ranks.index(message.peer), *message[1:])))

    def result(self) -> Any:
        return self._machine.result()

    def _outgoing(self, messages: list[Message]) -> list[Message]:
        return [Message(self._ranks[message.peer], *message[1:]) for message in messages]
