"""Which checkpoint do all workers restore, and what if it turns out to be damaged?

The chief proposes, newest first; every worker looks whether it can read what it needs; one that is torn or damaged for
anybody is passed over by everybody, with a notice. A worker that does not see the chief's directory is sent the files.
"""

from __future__ import annotations

import dataclasses
import os
import pathlib
from typing import Any

from absl import logging

from tfdist_ext import events
from tfdist_ext.checkpoint.format.manifest import CheckpointRecord
from tfdist_ext.checkpoint.selection import Selection
from tfdist_ext.checkpoint.state import random_streams
from tfdist_ext.checkpoint.state.skipped_parts import UNBUILT_METRICS, skipped_parts
from tfdist_ext.checkpoint.state.training_state import TrainingState
from tfdist_ext.checkpoint.tensors import object_graph, snapshot
from tfdist_ext.checkpoint.workers.save_part import (
    SHARED,
    arrays_prefix,
    decode_python,
    iterator_restorer,
    python_file,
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
        selection: Chooses the checkpoint.
    """

    def __init__(self, state, participants, selection: Selection):
        self._state = state
        self._participants = participants
        self._selection = selection

    def run(self) -> Restored | None:
        """Restores the selected checkpoint; returns None if there is none."""
        restored = self._selection.read(self._restored, prepare=self._state.build)
        if restored is not None:
            for note in restored.notes:
                logging.warning("Restored step %d, but: %s.", restored.step, note)
            events.emit("checkpoint_restored", step=restored.step, path=restored.path)
        return restored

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
            python=python, received=self._selection.received,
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
