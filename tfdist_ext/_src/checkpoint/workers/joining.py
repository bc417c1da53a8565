"""How do the workers of a job come together on a checkpoint directory?"""

from __future__ import annotations

import dataclasses
import os
import secrets

from tfdist_ext._src.base import errors
from tfdist_ext._src.checkpoint.format import owner_lock
from tfdist_ext._src.checkpoint.format.file_system import explain, is_visible
from tfdist_ext._src.checkpoint.stores.opening import lock_of
from tfdist_ext._src.checkpoint.workers.participants import Participants


@dataclasses.dataclass(frozen=True)
class Joined:
    """What all workers know of each other.

    Attributes:
        token: Of the saves of this job.
        sees_directory: By worker, whether it sees the chief's directory.
    """

    token: str
    sees_directory: list[bool]


def join(participants: Participants, directory: str) -> Joined:
    """Agrees with the other workers on the token of saves, and finds out who sees the directory.

    Runs on: every worker. A reader may do so too.

    Raises:
        CheckpointError: The chief cannot write there.
    """
    token, problem = secrets.token_hex(4), None
    if "://" in directory:
        # The chief alone speaks with a store, and sends the others what they need.
        (token, *_) = participants.gather(token, "checkpoint store", stream="join")
        return Joined(token, [worker == 0 for worker in range(len(participants.task_names))])
    several = len(participants.task_names) > 1
    probe = os.path.join(directory, f".probe-{token}")
    if participants.index == 0 and several:
        try:
            os.makedirs(directory, exist_ok=True)
            with open(probe, "xb"):
                pass
        except OSError as error:
            problem = str(explain(error, directory))
    token, problem = participants.gather([token, problem], "checkpoint directory", stream="join")[0]
    _raise(problem, participants, directory)
    sees = not several or is_visible(os.path.join(directory, f".probe-{token}"))
    sees_directory = participants.gather(sees, "who sees the directory", stream="join")
    if participants.index == 0 and several:
        os.unlink(probe)
    return Joined(token, sees_directory)


def require_own(participants: Participants, directory: str, holder: object) -> None:
    """Makes this job the only one that writes to the directory; the chief holds the lock for all.

    Runs on: every worker.

    Args:
        participants: Who saves together.
        directory: Path of the checkpoints as the chief names it.
        holder: Whose end gives the lock back.

    Raises:
        CheckpointError: Another job has it; all raise it.
    """
    problem = None
    if participants.index == 0:
        try:
            owner_lock.hold(directory, participants.task_names[0], holder, lock_of)
        except errors.CheckpointError as error:
            problem = str(error)
    (problem, *_) = participants.gather(problem, "who writes to the checkpoint directory", stream="join")
    _raise(problem, participants, directory)


def _raise(problem: str | None, participants: Participants, directory: str) -> None:
    if problem is not None:
        raise errors.CheckpointError(f"{participants.task_names[0]}: {problem}", path=directory)
