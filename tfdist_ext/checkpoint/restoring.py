"""Restores one checkpoint into a training state."""

from __future__ import annotations

import dataclasses
import os
import pathlib
from collections.abc import Callable, Mapping
from typing import Any

import tensorflow as tf
from absl import logging

from tfdist_ext import compat, errors, events
from tfdist_ext.checkpoint.fit_ending import BEFORE_END
from tfdist_ext.checkpoint.format.manifest import CheckpointRecord
from tfdist_ext.checkpoint.incremental import FullSaves
from tfdist_ext.checkpoint.selection import Selection
from tfdist_ext.checkpoint.state import random_streams, resumed_input
from tfdist_ext.checkpoint.state.skipped_parts import UNBUILT_METRICS, skipped_parts
from tfdist_ext.checkpoint.state.training_state import TrainingState
from tfdist_ext.checkpoint.tensors import object_graph, saved_vocabularies, snapshot, vocabularies
from tfdist_ext.checkpoint.workers.participants import Participants
from tfdist_ext.checkpoint.workers.save_part import (
    SHARED,
    arrays_prefix,
    decode_python,
    iterator_restorer,
    python_file,
)
from tfdist_ext.cluster.evaluator import evaluator_name
from tfdist_ext.contracts import savable
from tfdist_ext.data import fingerprints


@dataclasses.dataclass(frozen=True, kw_only=True)
class Restored:
    """A checkpoint that was restored.

    Attributes:
        step: Updates applied.
        epoch: The current epoch.
        batch: Steps completed in that epoch.
        path: The checkpoint.
        notes: A message for each part that was allowed to differ, or could not be restored.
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

    def go_to_input(self, position: Any, resumed: resumed_input.ResumedInput | None = None) -> None:
        """Makes the next pass start at the first batch that was not trained on.

        Args:
            position: Of the input, or None.
            resumed: The position in the current input; by default the one that was saved.
        """
        if position is not None and self.python["input"] is not None:
            saved = resumed_input.ResumedInput(
                state=self.python["input"], within=self.python["within"], first_step=0
            )
            resumed = resumed or saved
            position.load(resumed.state, within=resumed.within, restore_iterator=self._restore_iterator)

    def _restore_iterator(self, iterator: Any) -> None:
        iterator_restorer(self.path, self.python["worker"])(iterator)


def read_python(record: CheckpointRecord, worker: int = 0) -> dict[str, Any]:
    """Returns the Python state of one worker."""
    return decode_python(pathlib.Path(record.path, python_file(worker)).read_bytes())


def restore(
    state: TrainingState,
    participants: Participants,
    selection: Selection,
    saves: FullSaves,
    *,
    fit: int | None = None,
) -> Restored | None:
    """Restores the selected checkpoint, except the input position and the callbacks. Runs on every worker.

    Args:
        state: The state to restore into.
        participants: The workers.
        selection: Chooses the checkpoint.
        saves: Learns which variables the next save can leave out.
        fit: The call of `fit` that restores, and that must have saved the checkpoint. It gets the state after the last
            epoch, from which training can continue. Otherwise the state is the one with which `fit` returned.

    Returns:
        None if there is no checkpoint.
    """

    def read(record: CheckpointRecord) -> Restored:
        index, workers = participants.index, len(list(pathlib.Path(record.path).glob("worker-*.json")))
        python = read_python(record, index if index < workers else 0)
        if fit not in (None, python["fit"]):
            raise ValueError(f"it belongs to call {python['fit']} of `fit`, not to call {fit}")
        saves.forget()
        source_of = str if fit is None else _before_end(python, str)
        adapted, changes = _vocabularies_to_load(state, record.path, python)
        with saved_vocabularies.loading(adapted, state.model, state.strategy):
            notes, variables = _read_variables(state, record.path, python, source_of)
        notes += changes
        saves.restored(record.name, lambda: variables.restored_entries(is_chief=index == 0))
        final = {**python, **python.get("after_end", {})} if fit is None else python
        notes += state.load_python_state(final, steps_aside=index if index >= workers else 0)
        _read_arrays(state, participants, record, workers)
        return Restored(
            step=state.step, epoch=state.epoch, batch=state.batch, path=record.path, notes=tuple(notes),
            python=python, received=selection.received,
        )  # fmt: skip

    def prepare(record: CheckpointRecord) -> None:
        prefix = os.path.join(record.path, SHARED)
        try:
            python = read_python(record)
            snapshot.saved_graph(prefix)
        except (tf.errors.OpError, OSError, ValueError, KeyError):
            python = {}  # `read` reports the damage.
        # Before a later call, the script may compile the model again.
        if "fit" in python and (state.position is None or python["fit"] <= max(state.fit, 1)):
            state.build_as_saved(prefix, python)
        state.build()

    restored = selection.read(read, prepare, holds=bool(evaluator_name(state.strategy)))
    if restored is not None:
        restored = dataclasses.replace(restored, path=selection.path)
        for note in restored.notes:
            logging.warning("Restored step %d, but: %s.", restored.step, note)
        logging.info("Restored step %d from %s.", restored.step, restored.path)
        events.emit("checkpoint_restored", step=restored.step, path=restored.path)
    return restored


def prepare_for_fit(state: TrainingState, restored: Restored, *, is_edited: bool) -> None:
    """Completes a restore that the script made before `fit`, and keeps the script's changes.

    Weights that `is_edited` are trained as they are, as in a second call of `fit`.
    """
    if restored.python.get("before_end") and not is_edited:
        _read_variables(state, restored.path, restored.python, _before_end(restored.python, lambda key: None))
    if "after_end" in restored.python:
        _load_streams(state, restored.python)
    # They are built once `fit` has its input, and has preprocessed it.
    if UNBUILT_METRICS in restored.notes or state.fit_input is not None:
        variables, prefix = state.variables(), os.path.join(restored.path, SHARED)
        graphs = variables.graph, snapshot.saved_graph(prefix)
        others = [
            name for graph in graphs for name in object_graph.children_at(graph, "") if name != "metrics"
        ]
        snapshot.restore(
            variables,
            prefix,
            path_of=restored.python["paths"],
            allow_missing=state.allow_missing,
            skipped=others,
        )


def restore_edited_end(state: TrainingState, restored: Restored) -> None:
    """Restores the variables with which a `fit` had returned, if its `on_train_end` has edited weights."""
    if restored.python.get("is_end_edited"):
        _read_variables(
            state, restored.path, restored.python, {key: key for key in restored.python["before_end"]}.get
        )


def restore_end(state: TrainingState, restored: Restored) -> None:
    """Restores the state with which a skipped `fit` had returned, if that may differ from the last epoch's."""
    if "after_end" in restored.python:
        _read_variables(state, restored.path, restored.python, str)
        _load_streams(state, restored.python["after_end"])


def _load_streams(state: TrainingState, python: Mapping[str, Any]) -> None:
    random_streams.restore_process(python["random"])
    state.load_objects_state(python["objects"])


def _before_end(
    python: Mapping[str, Any], otherwise: Callable[[str], str | None]
) -> Callable[[str], str | None]:
    changed = set(python.get("before_end", ()))
    return lambda key: BEFORE_END + key if key in changed else otherwise(key)


def _vocabularies_to_load(
    state: TrainingState, path: str, python: Mapping[str, Any]
) -> tuple[list[saved_vocabularies.Difference], list[str]]:
    """Returns the layers that get their saved vocabulary or boundaries, and notes on those that had other ones."""
    layers, listing = list(state.variables().layers.values()), saved_vocabularies.listing
    saved = saved_vocabularies.listed(path, python["paths"])
    found = [
        one
        for one in saved_vocabularies.differences(layers, saved)
        if not fingerprints.is_excluded(one.source)
    ]
    in_model = [] if state.model is None else compat.layers_of(state.model)
    outside = [one for one in found if one.saved and one.layer not in in_model]
    if outside and state.position is not None:
        raise errors.CheckpointMismatchError(
            f"The vocabulary or boundaries of {listing(outside)} differ from those in {path}, and a dataset that "
            "already uses the layer cannot be changed. Create the layer from `read_vocabularies(directory)` instead of "
            "adapting it to other data."
        )
    notes = []
    if replaced := [one for one in found if one.saved and not vocabularies.is_unadapted(one.layer)]:
        notes.append(
            f"the saved vocabulary or boundaries replace the different ones of {listing(replaced)}, except in datasets "
            "and custom `tf.function`s that already use them. To train with the new ones, use `warm_start`"
        )
    if lost := [one for one in found if one.is_recorded and not one.saved]:
        notes.append(
            f"the IDs of {listing(lost)} differ from those that the weights were trained with, and cannot be restored. "
            "Create these layers as in training"
        )
    if unknown := saved_vocabularies.unverified(found, saved):
        notes.append(
            f"it has no vocabulary or boundaries for {listing(unknown)}; adapt them to the same data as before"
        )
    return [one for one in found if one.saved], notes


def _read_variables(
    state: TrainingState, path: str, python: Mapping[str, Any], source_of: Callable[[str], str | None]
) -> tuple[list[str], snapshot.VariableList]:
    prefix = os.path.join(path, SHARED)
    generators = object_graph.children_at(snapshot.saved_graph(prefix), "random")
    random_streams.create_generators(generators)
    variables = state.variables()
    skipped, notes = skipped_parts(state, prefix)
    if state.fit:  # A later checkpoint may have been restored before, and have created a generator.
        skipped += [f"random/{name}" for name in random_streams.generators() if name not in generators]
    notes += snapshot.restore(
        variables, prefix, path_of=python["paths"], allow_missing=state.allow_missing, skipped=skipped,
        source_of=source_of,
    )  # fmt: skip
    return notes, variables


def _read_arrays(
    state: TrainingState, participants: Participants, record: CheckpointRecord, workers: int
) -> None:
    """Restores this worker's own arrays; the chief also gets the sum of those of absent workers."""
    index, present = participants.index, len(participants.task_names)
    total: dict[str, Any] = {}
    for worker in range(workers):
        prefix = os.path.join(record.path, arrays_prefix(worker))
        if (worker == index or (index == 0 and worker >= present)) and os.path.exists(f"{prefix}.index"):
            for name, array in snapshot.read_arrays(prefix).items():
                total[name] = array if name not in total else total[name] + array
    if total:
        savable(state.strategy).restore_own_arrays(total)
