"""Runs a block of a script on one worker at a time, the leader first."""

from __future__ import annotations

import contextlib
import functools
import os
import threading
from collections.abc import Callable, Iterator
from typing import NoReturn

from tfdist_ext._src.base import compat, errors
from tfdist_ext._src.base.contracts import savable
from tfdist_ext._src.cluster import environment
from tfdist_ext._src.cluster.host import file_locks
from tfdist_ext._src.collectives.process_group import ProcessGroup
from tfdist_ext._src.step.keras import trainer
from tfdist_ext._src.step.keras.hooks import is_synchronous
from tfdist_ext._src.step.loop.loop import Loop

_NAME = "leader_first"
_thread: threading.Thread | None = None
# Each returns a context for a worker's run of a block.
contexts: list[Callable[[], contextlib.AbstractContextManager[None]]] = []


@contextlib.contextmanager
def in_order(group: ProcessGroup) -> Iterator[None]:
    """Runs a block on each worker by rank, and returns when the last one has finished."""
    if _thread is not None:
        yield
        return
    # No worker may still be reading the files that the block changes.
    group.barrier(f"{_NAME}/begin")
    for rank in range(group.rank):
        _end_turn(group, rank)
    try:
        with _alone(group):
            yield
    except BaseException as error:
        with contextlib.suppress(errors.CollectiveError):
            _end_turn(group, group.rank, f"{type(error).__name__}: {compat.first_line(error)}")
        raise
    for rank in range(group.rank, group.size):
        _end_turn(group, rank)
    group.barrier(f"{_NAME}/end")


@contextlib.contextmanager
def in_any_order() -> Iterator[None]:
    """Runs a block on one worker at a time among those that share Keras' directory, without communicating."""
    if _thread is not None:
        yield
        return
    with file_locks.locked(os.path.join(environment.keras_home(), f".{_NAME}.lock")), _alone(None):
        yield


def _end_turn(group: ProcessGroup, rank: int, failure: str = "") -> None:
    """Waits until a worker has run the block, and raises if it failed there."""
    reports = group.submit_all_gather_bytes(
        failure.encode(errors="replace"), name=_NAME, stream=_NAME, timeout_seconds=file_locks.TIMEOUT_SECONDS
    ).result()
    if reports[rank]:
        group.barrier(f"{_NAME}/end")
        raise errors.PeerInputError(
            f"{group.task_names[rank]} failed in `strategy.leader_first()`: {reports[rank].decode()}",
            task=group.task_names[rank],
            collective=_NAME,
        )


@contextlib.contextmanager
def _alone(group: ProcessGroup | None) -> Iterator[None]:
    global _thread
    _guard_loops()
    observers, guard = [] if group is None else group.observers, _Guard()
    _thread = threading.current_thread()
    observers.insert(0, guard)
    try:
        with contextlib.ExitStack() as stack:
            for context in contexts:
                stack.enter_context(context())
            yield
    finally:
        _thread = None
        observers.remove(guard)


class _Guard:
    """Rejects collectives, except those of input and checkpoints that earlier code has left running."""

    def submitting(self, stream: str) -> None:
        if stream.startswith("step") or threading.current_thread() is _thread:
            _reject("This operation")

    def submitted(self, stream: str) -> None:
        pass

    def bypassing(self) -> None:
        _reject("This function")


@functools.cache
def _guard_loops() -> None:
    def check(loop: Loop) -> tuple[()]:
        if (
            _thread is not None
            and is_synchronous(loop.strategy)
            and savable(loop.strategy).process_group is not None
        ):
            _reject(f"`{loop.kind}`")
        return ()

    trainer.join_every_loop(check)


class _CommunicationError(errors.TfdistError, RuntimeError):
    """Keeps its type and text when it passes through a Keras layer."""


def _reject(subject: str) -> NoReturn:
    raise _CommunicationError(
        f"{subject} needs all workers, but `strategy.leader_first()` runs its block on one worker at a time. Create "
        "variables, distribute datasets, restore checkpoints and train after the block."
    )
