"""Which checkpoint do all workers restore, and what if it turns out to be damaged?

The chief proposes, newest first; every worker looks whether it can read what it needs; one that is torn or damaged for
anybody is passed over by everybody, with a notice. A worker that does not see the chief's directory is sent the files.
"""

from __future__ import annotations

import dataclasses
import os
import pathlib
import tempfile
from typing import Any

import tensorflow as tf
from absl import logging

from tfdist_ext import errors, events
from tfdist_ext.checkpoint.format.manifest import CheckpointRecord
from tfdist_ext.checkpoint.state import random_streams
from tfdist_ext.checkpoint.state.skipped_parts import UNBUILT_METRICS, skipped_parts
from tfdist_ext.checkpoint.state.training_state import TrainingState
from tfdist_ext.checkpoint.stores.opening import AnyDirectory
from tfdist_ext.checkpoint.tensors import object_graph, snapshot
from tfdist_ext.checkpoint.workers import relay
from tfdist_ext.checkpoint.workers.save_part import (
    SHARED,
    arrays_prefix,
    decode_python,
    iterator_restorer,
    python_file,
    text_of,
)
from tfdist_ext.contracts import savable


@dataclasses.dataclass(frozen=True, kw_only=True)
class Restored:
    """What was restored.

    Attributes:
        step: Updates applied.
        epoch: Epoch that was open.
        batch: Steps of it that were done.
        path: The checkpoint.
        notes: Sentences about what was allowed to differ, or could not be restored.
        python: The Python state of this worker.
        received: Holds the files that were sent to this worker, for as long as they may be read.
    """

    step: int
    epoch: int
    batch: int
    path: str
    notes: tuple[str, ...]
    python: dict[str, Any]
    received: Any = None

    def go_to_input(self, position: Any) -> None:
        """Goes to the first batch that was not trained on.

        Args:
            position: Of the input, or None.
        """
        saved = self.python["input"]
        if position is not None and saved is not None:
            restore_iterator = iterator_restorer(self.path, self.python["worker"])
            position.load(saved, within=self.python["within"], restore_iterator=restore_iterator)


def restore_deferred_metrics(state: TrainingState, restored: Restored) -> None:
    """Restores the metrics that could not be built before `fit` had preprocessed its dataset."""
    if UNBUILT_METRICS not in restored.notes or state.fit > restored.python["fit"]:
        return
    variables, prefix = state.variables(), os.path.join(restored.path, SHARED)
    graphs = variables.graph, snapshot.saved_graph(prefix)
    others = [name for graph in graphs for name in object_graph.children_at(graph, "") if name != "metrics"]
    snapshot.restore(
        variables, prefix, path_of=restored.python["paths"], allow_missing=state.allow_missing, skipped=others
    )


class Restoring:
    """One restore on one worker.

    Args:
        state: `TrainingState`.
        participants: Who restores together.
        directory: The directory, as this worker sees it.
        sees_directory: By worker, whether it sees the chief's.
    """

    def __init__(self, state, participants, directory: AnyDirectory, sees_directory: list[bool]):
        self._state = state
        self._participants = participants
        self._directory = directory
        self._sees_directory = sees_directory
        self._problems: list[str] = []
        self._has_vanished = False
        self._received: Any = None
        self._failure: Exception | None = None

    def run(self, step: int | None = None) -> Restored | None:
        """Restores the newest checkpoint that is intact for all workers; None if there is none at all.

        Args:
            step: The only one to try, or None.

        Raises:
            CheckpointCorruptError: There are checkpoints, and none is intact.
            CheckpointMismatchError: It does not fit the program.
        """
        for record in self._candidates(step):
            self._state.build()
            restored, problem, mismatch = self._try(record)
            answers = self._gather({"problem": problem, "mismatch": mismatch}, f"restored step {record.step}")
            for name, answer in zip(self._participants.task_names, answers, strict=True):
                if answer["mismatch"] is not None:
                    if self._failure is not None:
                        raise self._failure
                    raise errors.CheckpointMismatchError(f"{name}: {answer['mismatch']}")
            problems = [
                f"{name}: {answer['problem']}"
                for name, answer in zip(self._participants.task_names, answers, strict=True)
                if answer["problem"] is not None
            ]
            if restored is not None and not problems:
                for note in restored.notes:
                    logging.warning("Restored step %d, but: %s.", restored.step, note)
                events.emit("checkpoint_restored", step=restored.step, path=restored.path)
                return restored
            self._pass_over(record, "; ".join(problems))
        return None

    def _gather(self, value: Any, name: str) -> list[Any]:
        return self._participants.gather(value, name, stream="restore")

    def _candidates(self, step: int | None):
        """Yields the checkpoints to try, the same on all workers."""
        own = iter(self._intact(step)) if self._participants.index == 0 else iter(())
        while True:
            problem = None
            try:
                record = next(own, None)
            except Exception as error:  # noqa: BLE001 - raised on all workers
                record, problem = None, text_of(error)
            proposal = (
                None if record is None else {"name": os.path.basename(record.path), "step": record.step}
            )
            proposal, problem = self._gather([proposal, problem or self._nothing_left(step)], "proposal")[0]
            if proposal is None:
                if problem is not None:
                    raise errors.CheckpointCorruptError(problem)
                return
            yield self._local_record(proposal, record)

    def _intact(self, step: int | None):
        tried: set[str] = set()
        while True:
            self._has_vanished = False
            for record in self._directory.newest_first():
                if record.path in tried or step not in (None, record.step):
                    continue
                tried.add(record.path)
                problem = record.problem or self._directory.check(record)
                if problem is None:
                    yield record
                else:
                    self._pass_over(record, problem)
            if not self._has_vanished:
                return

    def _nothing_left(self, step: int | None) -> str | None:
        if step is not None and not self._problems:
            steps = [record.step for record in self._directory.records()]
            return (
                f"There is no checkpoint of step {step} in {self._directory.path}; available steps: {steps}."
            )
        if not self._problems:
            return None
        return (
            f"None of the checkpoints in {self._directory.path} is intact:\n  "
            + "\n  ".join(self._problems)
            + "\nChoose another directory, or move this one away to train from the beginning."
        )

    def _pass_over(self, record: CheckpointRecord, problem: str) -> None:
        path = record.path
        if self._participants.index == 0 and not self._directory.has(record):
            self._has_vanished = True  # Training goes on elsewhere, and there is a newer one.
            return
        self._problems.append(f"{path}: {problem}")
        logging.warning("Skipping unusable checkpoint %s: %s", path, problem)
        events.emit("checkpoint_passed_over", path=path, reason=problem, problem=problem)

    def _local_record(self, proposal, record: CheckpointRecord | None) -> CheckpointRecord:
        """Returns the chief's choice as this worker can read it, after sending it to those that cannot."""
        if all(self._sees_directory):
            return record or CheckpointRecord(
                step=proposal["step"], path=os.path.join(self._directory.path, proposal["name"]), attempt="-"
            )
        folder = None if self._sees_directory[self._participants.index] else self._received_folder()
        path = record.path if record else folder or os.path.join(self._directory.path, proposal["name"])
        sizes = self._gather(relay.file_sizes(path) if record else None, "files")[0]
        targets = [worker for worker, sees in enumerate(self._sees_directory) if not sees]
        problem = None
        try:
            relay.copy_files(self._participants, sizes, path, source=0, targets=targets, stream="restore")
        except errors.CollectiveError:
            raise
        except OSError as error:
            name = self._participants.task_names[self._participants.index]
            problem = f"{name} could not copy the checkpoint of step {proposal['step']} ({path}): {error}"
        if problem := next(filter(None, self._gather(problem, "files copied")), None):
            raise errors.CheckpointError(problem, path=self._directory.path)
        return record or CheckpointRecord(step=proposal["step"], path=path, attempt="-")

    def _received_folder(self) -> str:
        received = self._received = tempfile.TemporaryDirectory(prefix="checkpoint-")
        return received.name

    def _try(self, record: CheckpointRecord) -> tuple[Restored | None, str | None, str | None]:
        """Restores; returns what was, what is wrong with the checkpoint, and what does not fit the program."""
        try:
            return self._restored(record), None, None
        except errors.CheckpointMismatchError as error:
            return None, None, str(error)
        except (tf.errors.OpError, OSError, ValueError, KeyError) as error:
            return None, f"{record.path} cannot be read: {getattr(error, 'message', None) or error}", None
        except Exception as error:  # noqa: BLE001 - raised when the others know
            self._failure = error
            return None, None, text_of(error)

    def _restored(self, record: CheckpointRecord) -> Restored:
        state, index = self._state, self._participants.index
        workers = len(list(pathlib.Path(record.path).glob("worker-*.json")))
        own = index if index < workers else 0
        text = pathlib.Path(record.path, python_file(own)).read_bytes()
        python = decode_python(text)
        prefix = os.path.join(record.path, SHARED)
        random_streams.create_generators(object_graph.children_at(snapshot.saved_graph(prefix), "random"))
        variables = state.variables()

        skipped, notes = skipped_parts(state, prefix)
        notes += snapshot.restore(
            variables, prefix, path_of=python["paths"], allow_missing=state.allow_missing, skipped=skipped
        )
        notes += state.load_python_state(python, steps_aside=index if index >= workers else 0)
        self._restore_arrays(record, workers)
        return Restored(
            step=state.step, epoch=state.epoch, batch=state.batch, path=record.path, notes=tuple(notes),
            python=python, received=self._received,
        )  # fmt: skip

    def _restore_arrays(self, record: CheckpointRecord, workers: int) -> None:
        """Gives this worker what is its own; the chief gets the sum of what no worker is there for."""
        index = self._participants.index
        present = len(self._participants.task_names)
        mine = [worker for worker in range(workers) if worker == index or (index == 0 and worker >= present)]
        total: dict[str, Any] = {}
        for worker in mine:
            prefix = os.path.join(record.path, arrays_prefix(worker))
            if os.path.exists(f"{prefix}.index"):
                for name, array in snapshot.read_arrays(prefix).items():
                    total[name] = array if name not in total else total[name] + array
        if total:
            savable(self._state.strategy).restore_own_arrays(total)
