"""Selects the checkpoint that all workers read.

The chief proposes checkpoints, newest first. One that is incomplete or damaged for any worker is skipped by all of
them, with a warning. A worker that cannot see the chief's directory is sent the files.
"""

from __future__ import annotations

import contextlib
import os
import pathlib
import tempfile
from collections.abc import Callable, Iterator
from typing import Any, TypeVar

import tensorflow as tf
from absl import logging

from tfdist_ext._src.base import errors, events
from tfdist_ext._src.checkpoint.format import holding
from tfdist_ext._src.checkpoint.format.directory import Directory
from tfdist_ext._src.checkpoint.format.manifest import CheckpointRecord
from tfdist_ext._src.checkpoint.workers import relay
from tfdist_ext._src.checkpoint.workers.participants import Participants
from tfdist_ext._src.checkpoint.workers.save_part import text_of

_T = TypeVar("_T")
_MAX_SEARCHES = 10


class Selection:
    """One search for a readable checkpoint. Runs on every worker.

    Args:
        participants: The workers that read together.
        directory: The directory, as this worker sees it.
        sees_directory: By worker, whether it sees the chief's directory.
        step: The only step to try, or None.
        accepts: Filters the checkpoints on the chief, before their files are checked.
        unusable: The problems of checkpoints by path, shared between searches so that each is reported once.

    Attributes:
        received: Holds the files that this worker downloaded or was sent; they are deleted with it.
        path: The checkpoint that `read` has read.
    """

    def __init__(
        self,
        participants: Participants,
        directory: Directory,
        sees_directory: list[bool],
        step: int | None = None,
        accepts: Callable[[CheckpointRecord], bool] = lambda record: True,
        unusable: dict[str, str] | None = None,
    ):
        self.received: object = None if directory.is_local else directory
        self.path = ""
        self._participants = participants
        self._directory = directory
        self._sees_directory = sees_directory
        self._step = step
        self._accepts = accepts
        self._unusable = {} if unusable is None else unusable
        self._problems: list[str] = []
        self._has_vanished = False
        self._num_lost = 0
        self._failure: Exception | None = None

    def read(
        self,
        reader: Callable[[CheckpointRecord], _T],
        prepare: Callable[[CheckpointRecord], None] = lambda record: None,
        *,
        holds: bool = False,
        copies: pathlib.Path | None = None,
    ) -> _T | None:
        """Calls `reader` on every worker with each candidate until it succeeds on all of them.

        Args:
            reader: Reads a checkpoint. An `OSError`, `ValueError`, `KeyError` or `OpError` marks it as damaged.
            prepare: Called before `reader`; its errors are raised as they are.
            holds: Whether a job may be deleting the checkpoints. The paths that `prepare` and `reader` get are then
                valid only in this process, and only until `reader` returns.
            copies: Where to hold a checkpoint after one was lost in spite of `holds`.

        Returns:
            The result of `reader`, or None if there is no checkpoint.

        Raises:
            CheckpointError: Checkpoints are deleted faster than they can be read.
            CheckpointCorruptError: There are checkpoints, and none is intact.
            CheckpointMismatchError: `reader` raised it on any worker.
        """
        for candidate in self._candidates():
            record = self._local_record(*candidate)
            with contextlib.ExitStack() as stack:
                held = record
                if holds and self._directory.is_local:
                    held = stack.enter_context(holding.held(record, copies if self._num_lost else None))
                prepare(held)
                result, *texts = self._try(reader, held)
            folders = os.path.dirname(held.path), os.path.dirname(record.path)
            problem, mismatch = (text and text.replace(*folders) for text in texts)
            answers = self._gather([problem, mismatch], f"restored step {record.step}")
            named = list(zip(self._participants.task_names, answers, strict=True))
            for name, (_, mismatch) in named:
                if mismatch is not None:
                    raise self._failure or errors.CheckpointMismatchError(f"{name}: {mismatch}")
            problems = [f"{name}: {problem}" for name, (problem, _) in named if problem is not None]
            if not problems:
                self.path = record.path
                return result
            if self._skip(record, "; ".join(problems)):
                self._num_lost += 1
                logging.warning("%s was deleted while it was read. Trying another checkpoint.", record.path)
        return None

    def read_on_chief(self, reader: Callable[[CheckpointRecord], Any]) -> Any:
        """Like `read`, but only the chief reads, and its result, plain data, is sent to the others."""
        for proposal, record in self._candidates():
            own = None if record is None else self._try(reader, record)
            result, problem, mismatch = self._gather(own, f"described step {proposal['step']}")[0]
            if mismatch is not None:
                raise self._failure or errors.CheckpointMismatchError(mismatch)
            if problem is None:
                return result
            if record is not None:
                self._skip(record, problem)
        return None

    def _gather(self, value: Any, name: str) -> list[Any]:
        return self._participants.gather(value, name, stream="restore")

    def _candidates(self) -> Iterator[tuple[dict[str, Any], CheckpointRecord | None]]:
        """Yields the chief's proposals, with their records on the chief."""
        own = self._intact() if self._participants.index == 0 else iter(())
        while True:
            problem = None
            try:
                record = next(own, None)
            except Exception as error:  # noqa: BLE001 - raised on all workers
                record, problem = None, text_of(error)
            proposal = (
                None if record is None else {"name": os.path.basename(record.path), "step": record.step}
            )
            if record is None and problem is None and self._participants.index == 0:
                problem = self._why_none_is_left()
            proposal, problem, is_outrun = self._gather([proposal, problem, self._has_vanished], "proposal")[
                0
            ]
            if proposal is None:
                if is_outrun:
                    raise errors.CheckpointError(
                        f"{_MAX_SEARCHES} checkpoints in {self._directory.path} were deleted before they could be "
                        "read. Let the training job save less often or keep more checkpoints.",
                        path=self._directory.path,
                    )
                if problem is not None:
                    raise errors.CheckpointCorruptError(problem)
                return
            yield proposal, record

    def _intact(self) -> Iterator[CheckpointRecord]:
        tried: set[str] = set()
        for _ in range(_MAX_SEARCHES):
            self._has_vanished = False
            for record in self._directory.newest_first():
                if record.path in tried or self._step not in (None, record.step) or not self._accepts(record):
                    continue
                tried.add(record.path)
                problem = record.problem or self._directory.check(record)
                if problem is None:
                    yield record
                else:
                    self._skip(record, problem)
                if self._has_vanished:
                    break  # The rest of the list is older.
            if not self._has_vanished:
                return

    def _why_none_is_left(self) -> str | None:
        path = self._directory.path
        if self._problems:
            return (
                f"None of the checkpoints in {path} is intact:\n  "
                + "\n  ".join(self._problems)
                + "\nChoose another directory, or move this one away to train from the beginning."
            )
        if self._step is not None:
            steps = sorted({record.step for record in self._directory.records()})
            return f"There is no checkpoint of step {self._step} in {path}; available steps: {steps}."
        return None

    def _skip(self, record: CheckpointRecord, problem: str) -> bool:
        """Notes an unusable checkpoint, and returns whether it has been deleted."""
        if self._participants.index == 0 and not self._directory.has(record):
            self._has_vanished = True  # Another process is training, and has saved a newer one.
            return True
        self._problems.append(f"{record.path}: {problem}")
        if self._unusable.get(record.path) == problem:
            return False
        self._unusable[record.path] = problem
        logging.warning("Skipping unusable checkpoint %s: %s", record.path, problem)
        events.emit("checkpoint_passed_over", path=record.path, reason=problem)
        return False

    def _local_record(self, proposal: dict[str, Any], record: CheckpointRecord | None) -> CheckpointRecord:
        """Returns the chief's choice as this worker can read it, after sending it to those that cannot."""
        if all(self._sees_directory):
            return record or CheckpointRecord(
                step=proposal["step"], path=os.path.join(self._directory.path, proposal["name"]), attempt="-"
            )
        sees = self._sees_directory[self._participants.index]
        parent = (
            os.path.dirname(record.path)
            if record
            else self._directory.path
            if sees
            else self._received_folder()
        )
        path, names = os.path.join(parent, proposal["name"]), (*record.bases, record.name) if record else ()
        links = self._gather({name: relay.file_sizes(os.path.join(parent, name)) for name in names}, "files")[
            0
        ]
        targets = [worker for worker, sees in enumerate(self._sees_directory) if not sees]
        sizes = {f"{name}/{file}": size for name, files in links.items() for file, size in files.items()}
        problem = None
        try:
            relay.copy_files(self._participants, sizes, parent, source=0, targets=targets, stream="restore")
        except errors.CollectiveError:
            raise
        except OSError as error:
            name = self._participants.task_names[self._participants.index]
            problem = f"{name} could not copy the checkpoint of step {proposal['step']} ({path}): {error}"
        if problem := next(filter(None, self._gather(problem, "files copied")), None):
            raise errors.CheckpointError(problem, path=self._directory.path)
        return record or CheckpointRecord(step=proposal["step"], path=path, attempt="-")

    def _received_folder(self) -> str:
        received = self.received = tempfile.TemporaryDirectory(prefix="checkpoint-")
        return received.name

    def _try(
        self, reader: Callable[[CheckpointRecord], _T], record: CheckpointRecord
    ) -> tuple[_T | None, str | None, str | None]:
        """Returns the result, what is wrong with the checkpoint, and what does not match the program."""
        try:
            return reader(record), None, None
        except errors.CheckpointMismatchError as error:
            return None, None, str(error)
        except (tf.errors.OpError, OSError, ValueError, KeyError) as error:
            return None, f"{record.path} cannot be read: {getattr(error, 'message', None) or error}", None
        except Exception as error:  # noqa: BLE001 - raised when the others know
            self._failure = error
            return None, None, text_of(error)
