"""Reads checkpoints into a training state, for the executor."""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import os
import pathlib
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import tensorflow as tf
from absl import logging

from tfdist_ext._src.base import compat, errors, events
from tfdist_ext._src.base.contracts import savable
from tfdist_ext._src.checkpoint.fit_ending import BEFORE_END
from tfdist_ext._src.checkpoint.format.bundle import read_tensors, verify_bundle
from tfdist_ext._src.checkpoint.format.bundle_index import bundle_slices
from tfdist_ext._src.checkpoint.format.directory import Directory
from tfdist_ext._src.checkpoint.format.increments import stored_slices
from tfdist_ext._src.checkpoint.format.manifest import CheckpointRecord
from tfdist_ext._src.checkpoint.format.saved_state import FinishedFit, SavedState
from tfdist_ext._src.checkpoint.incremental import FullSaves
from tfdist_ext._src.checkpoint.selection import Selection
from tfdist_ext._src.checkpoint.state import random_streams, resumed_input
from tfdist_ext._src.checkpoint.state.held_state import HeldState
from tfdist_ext._src.checkpoint.state.skipped_parts import UNBUILT_METRICS, skipped_parts
from tfdist_ext._src.checkpoint.state.training_state import TrainingState
from tfdist_ext._src.checkpoint.stock import files, takeover
from tfdist_ext._src.checkpoint.tensors import (
    object_graph,
    replica_copies,
    saved_vocabularies,
    snapshot,
    vocabularies,
    weight_digests,
)
from tfdist_ext._src.checkpoint.workers.participants import Participants
from tfdist_ext._src.checkpoint.workers.save_part import (
    SHARED,
    arrays_prefix,
    iterator_prefix,
    iterator_restorer,
)
from tfdist_ext._src.cluster.discovery.evaluator import evaluator_name
from tfdist_ext._src.step.inputs import fingerprints


@dataclasses.dataclass(frozen=True, kw_only=True)
class Restored:
    """A checkpoint that was restored.

    Attributes:
        step: Updates applied.
        epoch: The current epoch.
        batch: Steps completed in that epoch.
        path: The checkpoint.
        notes: A message for each part that was allowed to differ, or could not be restored.
        saved: The record of this worker.
        received: Holds the files that were sent to this worker, for as long as they may be read.
    """

    step: int
    epoch: int
    batch: int
    path: str
    notes: tuple[str, ...]
    saved: SavedState
    received: Any = None

    @property
    def python(self) -> dict[str, Any]:
        """The record as plain data."""
        return self.saved.plain

    def go_to_input(self, position: Any, resumed: resumed_input.ResumedInput | None = None) -> None:
        """Makes the next pass start at the first batch that was not trained on.

        Args:
            position: Of the input, or None.
            resumed: The position in the current input; by default the one that was saved.
        """
        if position is not None and self.saved.input is not None:
            saved = resumed_input.ResumedInput(state=self.saved.input, within=self.saved.within, first_step=0)
            resumed = resumed or saved
            position.load(resumed.state, within=resumed.within, restore_iterator=self._restore_iterator)

    def _restore_iterator(self, iterator: Any) -> None:
        iterator_restorer(self.path, self.saved.worker)(iterator)


class Reader:
    """Restores the checkpoints of a directory, except the input position and the callbacks. Runs on every worker.

    Args:
        state: The state to restore into.
        participants: The workers.
        directory: The checkpoints.
        saves: Learns which variables the next save can leave out.
        on_restored: Called with the step of each restore.

    Attributes:
        sees_directory: By worker, whether it sees the chief's directory. Set once the workers have joined.
        stock_counters: The counters of the `tf.train.Checkpoint` that was restored, by keyword.
    """

    def __init__(
        self,
        state: TrainingState,
        participants: Participants,
        directory: Directory,
        saves: FullSaves,
        on_restored: Callable[[int], None],
    ) -> None:
        self.participants, self.directory = participants, directory
        self.sees_directory: list[bool] = []
        self.stock_counters: dict[str, int] = {}
        self._state, self._saves, self._on_restored = state, saves, on_restored
        self._has_looked_for_stock = False
        self._unusable: dict[str, str] = {}

    def newest(self, step: int | None) -> SavedState | None:
        """Returns the summary of the newest checkpoint, or of the one of `step`. Nothing is restored."""
        selection = Selection(
            self.participants, self.directory, self.sees_directory, step, unusable=self._unusable
        )
        summary = selection.read_on_chief(lambda record: SavedState.read(record.path).summary())
        return None if summary is None else SavedState.parse(summary)

    def restore(
        self,
        step: int | None,
        accepts: Callable[[CheckpointRecord], bool] = lambda record: True,
        *,
        fit: int | None = None,
    ) -> Restored | None:
        """Restores the newest intact checkpoint that matches, if there is one; see `Selection`.

        A call of `fit` passes its number, and gets the state after its last epoch, from which training can continue.
        Otherwise the state is the one with which `fit` returned.
        """
        state = self._state
        selection = Selection(
            self.participants, self.directory, self.sees_directory, step, accepts, self._unusable
        )
        found = selection.read(
            lambda record: self._read(record, fit), self._build, holds=bool(evaluator_name(state.strategy))
        )
        if found is None:
            return None
        saved, notes = found
        for note in notes:
            logging.warning("Restored step %d, but: %s.", saved.step, note)
        logging.info("Restored step %d from %s.", saved.step, selection.path)
        events.emit("checkpoint_restored", step=saved.step, path=selection.path)
        self._on_restored(saved.step)
        if self.participants.index == 0 and not self._has_looked_for_stock:
            self._has_looked_for_stock = True
            files.warn_of_ignored(self.directory)
        return _restored(saved, selection, tuple(notes))

    def restore_end(
        self, number: int, finished: FinishedFit | None, *, fit: int | None = None
    ) -> Restored | None:
        """Restores the final state of a call, unless it was never saved; see `restore`."""
        if finished is None or not finished.is_saved:
            return None
        return self.restore(finished.step, functools.partial(self._is_end, number), fit=fit)

    def open_end(self, number: int, step: int) -> Restored | None:
        """Returns the final state of a call without restoring it, or None if it is missing or damaged."""
        accepts = functools.partial(self._is_end, number)
        selection = Selection(
            self.participants, self.directory, self.sees_directory, step, accepts, self._unusable
        )

        def read(record: CheckpointRecord) -> SavedState:
            saved, _ = self._own_record(record)
            self._verify(record, saved, "", BEFORE_END)
            return saved

        with contextlib.suppress(errors.CheckpointCorruptError):
            if (saved := selection.read(read)) and saved.ends_fit:
                return _restored(saved, selection, ())
        return None

    def _is_end(self, number: int, record: CheckpointRecord) -> bool:
        # A call that an earlier release finished has no marked checkpoint.
        is_marked = any(
            one.step == record.step and one.ended_fit == number for one in self.directory.records()
        )
        return record.ended_fit == number if is_marked else record.fit in (None, number)

    def restore_stock(self) -> Restored | None:
        """Restores the variables of the latest `tf.train.Checkpoint`, if there is one."""
        if (found := takeover.restore(self._state, self.participants, self.directory)) is None:
            return None
        step, path, notes, self.stock_counters = found
        self._on_restored(step)
        return Restored(step=step, epoch=0, batch=0, path=path, notes=notes, saved=SavedState(step=step))

    def _build(self, record: CheckpointRecord) -> None:
        state, prefix = self._state, os.path.join(record.path, SHARED)
        try:
            saved = SavedState.read(record.path)
            snapshot.saved_graph(prefix)
        except (tf.errors.OpError, OSError, ValueError, KeyError):
            saved = None  # `_read` reports the damage.
        # Before a later call, the script may compile the model again.
        if saved and (state.position is None or saved.fit <= max(state.fit, 1)):
            state.build_as_saved(prefix, saved.plain)
        state.build()

    def _own_record(self, record: CheckpointRecord) -> tuple[SavedState, int]:
        """Returns this worker's record, or the chief's if it has none, and the number of workers that saved."""
        index, workers = self.participants.index, len(list(pathlib.Path(record.path).glob("worker-*.json")))
        return SavedState.read(record.path, index if index < workers else 0), workers

    def _verify(self, record: CheckpointRecord, saved: SavedState, *versions: str) -> None:
        """Checks what `fit` reads later: the iterator, and `versions` of the variables that a call's end changed."""
        iterator = os.path.join(record.path, iterator_prefix(saved.worker))
        if os.path.exists(f"{iterator}.index") and (problem := verify_bundle(iterator)):
            raise ValueError(problem)
        slices = stored_slices(os.path.join(record.path, SHARED)) if saved.before_end else {}
        parts = [one for version in versions for key in saved.before_end for one in slices[version + key]]
        for stored in parts[self.participants.index :: len(self.participants.task_names)]:
            stored.read()

    def _read(self, record: CheckpointRecord, fit: int | None) -> tuple[SavedState, list[str]]:
        state, index = self._state, self.participants.index
        saved, workers = self._own_record(record)
        if fit not in (None, saved.fit):
            raise ValueError(f"it belongs to call {saved.fit} of `fit`, not to call {fit}")
        if state.position is not None and not evaluator_name(state.strategy):
            self._verify(record, saved, BEFORE_END if fit is None else "")
        self._saves.forget()
        source_of = str if fit is None else _before_end(saved, str)
        adapted, changes = _vocabularies_to_load(state, record.path, saved.paths)
        with saved_vocabularies.loading(adapted, state.model, state.strategy):
            notes, variables = _read_variables(state, record.path, saved, source_of)
        notes += changes
        self._saves.restored(record.name, lambda: variables.restored_entries(is_chief=index == 0))
        final = saved.plain | (saved.after_end or {}) if fit is None else saved.plain
        notes += state.load_python_state(final, steps_aside=index if index >= workers else 0)
        _read_arrays(state, self.participants, record, workers)
        return saved, notes


def _restored(saved: SavedState, selection: Selection, notes: tuple[str, ...]) -> Restored:
    return Restored(
        step=saved.step, epoch=saved.epoch, batch=saved.batch, path=selection.path, notes=notes, saved=saved,
        received=selection.received,
    )  # fmt: skip


@contextlib.contextmanager
def _reading_again(restored: Restored) -> Iterator[None]:
    """Explains damage that is found after a checkpoint was selected."""
    try:
        yield
    except (
        tf.errors.DataLossError,
        tf.errors.NotFoundError,
        tf.errors.OutOfRangeError,
        OSError,
        ValueError,
    ) as error:
        raise errors.CheckpointCorruptError(
            f"{restored.path} was restored, but a further part of it cannot be read: "
            f"{getattr(error, 'message', None) or error}\nPut an intact copy back, or move it away to resume from an "
            "earlier checkpoint, and restart.",
            path=restored.path,
        ) from error


def _read_again(state: TrainingState, restored: Restored, source_of: Callable[[str], str | None]) -> None:
    with _reading_again(restored):
        _read_variables(state, restored.path, restored.saved, source_of)


def undo_end(state: TrainingState, participants: Participants, end: Restored) -> None:
    """Returns the variables that the end of a call changed to their earlier values, unless they were edited since."""
    if not end.saved.before_end or end.saved.is_end_edited:
        return
    held, digests = HeldState(state), weight_digests.of_model(state.model)
    _read_again(state, end, {key: key for key in end.saved.before_end}.get)
    is_edited = digests != weight_digests.of_model(state.model)
    if any(participants.gather(is_edited, "edits after the end", stream="restore")):
        held.put_variables_back()
    else:
        _read_again(state, end, _before_end(end.saved, lambda key: None))


def prepare_for_fit(state: TrainingState, restored: Restored, *, is_edited: bool) -> None:
    """Completes a restore that the script made before `fit`, and keeps the script's changes.

    Weights that `is_edited` are trained as they are, as in a second call of `fit`.
    """
    if restored.saved.before_end and not is_edited:
        _read_again(state, restored, _before_end(restored.saved, lambda key: None))
    if restored.saved.after_end:
        _load_streams(state, restored.saved.random, restored.saved.objects)
    # They are built once `fit` has its input, and has preprocessed it.
    if UNBUILT_METRICS in restored.notes or state.has_input_of_fit:
        variables, prefix = state.variables(), os.path.join(restored.path, SHARED)
        with _reading_again(restored):
            graphs = variables.graph, snapshot.saved_graph(prefix)
            others = [
                name for one in graphs for name in object_graph.children_at(one, "") if name != "metrics"
            ]
            snapshot.restore(
                variables,
                prefix,
                path_of=restored.saved.paths,
                allow_missing=state.allow_missing,
                skipped=others,
                copies=_replica_copies(variables, restored.path, restored.saved),
            )


def restore_edited_end(state: TrainingState, restored: Restored) -> None:
    """Restores the variables with which a `fit` had returned, if its `on_train_end` has edited weights."""
    if restored.saved.is_end_edited:
        _read_again(state, restored, {key: key for key in restored.saved.before_end}.get)


def restore_end(state: TrainingState, restored: Restored) -> None:
    """Restores the state with which a skipped `fit` had returned, if that may differ from the last epoch's."""
    if restored.saved.after_end:
        _read_again(state, restored, str)
        _load_streams(state, **restored.saved.after_end)


def _load_streams(state: TrainingState, random: dict[str, Any], objects: dict[str, Any]) -> None:
    random_streams.restore_process(random)
    state.load_objects_state(objects)


def _before_end(saved: SavedState, otherwise: Callable[[str], str | None]) -> Callable[[str], str | None]:
    changed = set(saved.before_end)
    return lambda key: BEFORE_END + key if key in changed else otherwise(key)


def _vocabularies_to_load(
    state: TrainingState, path: str, paths: Mapping[str, str]
) -> tuple[list[saved_vocabularies.Difference], list[str]]:
    """Returns the layers that get their saved vocabulary or boundaries, and notes on those that had other ones."""
    layers, listing = list(state.variables().layers.values()), saved_vocabularies.listing
    saved = saved_vocabularies.listed(path, paths)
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
    state: TrainingState, path: str, saved: SavedState, source_of: Callable[[str], str | None]
) -> tuple[list[str], snapshot.VariableList]:
    prefix = os.path.join(path, SHARED)
    generators = object_graph.children_at(snapshot.saved_graph(prefix), "random")
    random_streams.create_generators(generators)
    variables = state.variables()
    skipped, notes = skipped_parts(state, prefix)
    if state.fit:  # A later checkpoint may have been restored before, and have created a generator.
        skipped += [f"random/{name}" for name in random_streams.generators() if name not in generators]
    notes += snapshot.restore(
        variables, prefix, path_of=saved.paths, allow_missing=state.allow_missing, skipped=skipped,
        source_of=source_of, copies=_replica_copies(variables, path, saved),
    )  # fmt: skip
    return notes, variables


def _replica_copies(variables: snapshot.VariableList, path: str, saved: SavedState) -> dict[str, Any]:
    return _own_arrays(path, saved.worker, of_replicas=True) if variables.replicas else {}


def _own_arrays(path: str, worker: int, *, of_replicas: bool) -> dict[str, Any]:
    """Reads either the copies of a worker's replicas or its other arrays."""
    prefix = os.path.join(path, arrays_prefix(worker))
    if not os.path.exists(f"{prefix}.index"):
        return {}
    names = [name for name in bundle_slices(prefix) if name.startswith(replica_copies.PREFIX) == of_replicas]
    return read_tensors(prefix, names)


def _read_arrays(
    state: TrainingState, participants: Participants, record: CheckpointRecord, workers: int
) -> None:
    """Restores this worker's own arrays; the chief also gets the sum of those of absent workers."""
    index, present = participants.index, len(participants.task_names)
    total: dict[str, Any] = {}
    for worker in range(workers):
        if worker == index or (index == 0 and worker >= present):
            for name, array in _own_arrays(record.path, worker, of_replicas=False).items():
                total[name] = array if name not in total else total[name] + array
    if total:
        savable(state.strategy).restore_own_arrays(total)
