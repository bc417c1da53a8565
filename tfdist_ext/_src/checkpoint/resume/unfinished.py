"""Records what a `fit` left in memory when it raised, so that resuming it in the same process keeps later edits."""

from __future__ import annotations

import contextlib
import weakref
from collections.abc import Sequence
from typing import Any

import keras
import tensorflow as tf
from absl import logging

from tfdist_ext._src.checkpoint.format.saved_state import SavedState
from tfdist_ext._src.checkpoint.resume import edits
from tfdist_ext._src.checkpoint.state.callback_states import LeftCallbacks
from tfdist_ext._src.checkpoint.state.held_variables import held_optimizers
from tfdist_ext._src.checkpoint.state.training_state import TrainingState
from tfdist_ext._src.checkpoint.tensors import names, weight_digests
from tfdist_ext._src.checkpoint.tensors.snapshot import Snapshot
from tfdist_ext._src.sharding.dynamic.table import tables_among

_calls: weakref.WeakKeyDictionary[keras.Model, dict[str, UnfinishedFit]] = weakref.WeakKeyDictionary()


def of_model(model: keras.Model) -> dict[str, UnfinishedFit]:
    """Returns the calls of a model that have trained and not returned, by checkpoint directory."""
    return _calls.setdefault(model, {})


class UnfinishedFit:
    """A call that has started to train. It does not keep its model alive.

    Attributes:
        number: The number of the call.
        settings: The settings with which it started.
        optimizer: A weak reference to its optimizer.
        callbacks: Its callbacks as they were when it raised.
        saved_step: The step that it saved because of an interrupt, or None.
    """

    def __init__(self, state: TrainingState) -> None:
        model: keras.Model = state.model
        self.number, self.settings = state.fit, state.settings
        self.optimizer = weakref.ref(model.optimizer or model)
        self.callbacks = LeftCallbacks()
        self.saved_step: int | None = None
        self._digests: weight_digests.Digests = {}

    def note_failure(self, state: TrainingState, *, reads_variables: bool) -> None:
        """Records the callbacks and the variables. No other worker takes part."""
        if state.callbacks is not None:
            self.callbacks = state.callbacks.left()
        if reads_variables:
            with contextlib.suppress(tf.errors.OpError):  # The original exception is more useful.
                self._digests = weight_digests.of_variables(_variables(state))
                edits.settle(state.model, edits.TRAINED, self._digests)

    def edited(self, state: TrainingState) -> list[keras.Variable] | None:
        """Returns the variables that any worker has changed since the failure, or None if that is unknown."""
        variables = _variables(state)
        changed = weight_digests.changed(weight_digests.of_variables(variables), self._digests)
        own = [index for index, one in enumerate(variables) if id(one) in changed] if self._digests else None
        answers = state.participants.gather(own, "edits after an interruption", stream="restore")
        return None if None in answers else [variables[index] for index in sorted(set().union(*answers))]


class Resumption:
    """Carries edits across the restore that resumes an unfinished call. Runs on every worker."""

    def __init__(self, state: TrainingState, call: UnfinishedFit) -> None:
        self._state = state
        edited = call.edited(state)
        self._knows_edits, self._edited = edited is not None, edited or []
        model: keras.Model = state.model
        # A cell that loads pretrained weights before `fit` repeats an edit that the checkpoint already includes.
        self._weights = weight_digests.of_model(model) if edited else {}
        in_tables = {id(one) for table in tables_among(model.weights) for one in table.variables}
        # The rows of such a table and their optimizer slots are valid only together with its IDs.
        self._keeps_all = any(id(one) in in_tables for one in self._edited)
        self._snapshot = state.variables().snapshot() if edited else None

    def finish(self, restored: SavedState) -> bool:
        """Repeats the edits after the restore, and returns whether they include weights."""
        state = self._state
        if not self._knows_edits:
            edits.warn_of_lost([one.path for one in _variables(state)], restored.step)
        if self._snapshot is None:
            return False
        start = weight_digests.comparable(self._weights, restored.start["weights"] if restored.start else [])
        weights = [one for one in self._edited if id(one) in self._weights]
        is_repeated = all(start.get(id(one)) == self._weights[id(one)] for one in weights)
        kept = self._edited
        if all(state.participants.gather(is_repeated, "repeated edits", stream="restore")):
            edits.warn_of_lost([one.path for one in weights], restored.step)
            kept, self._keeps_all = [one for one in kept if id(one) not in self._weights], False
        if kept:
            self._put_back(self._snapshot, _variables(state) if self._keeps_all else kept)
            logging.warning("Keeping the changes to %s.", names.listing((f"`{one.path}`" for one in kept), 5))
        self._snapshot = None
        return any(id(one) in self._weights for one in kept)

    def _put_back(self, snapshot: Snapshot, kept: Sequence[keras.Variable]) -> None:
        variables = self._state.variables()
        keys = set(variables.keys_of(kept))
        entries = [one for one in snapshot.entries if one.key in keys]
        variables.put_back(Snapshot(entries, snapshot.graph, snapshot.copies))


def _variables(state: TrainingState) -> list[Any]:
    model: keras.Model = state.model
    optimizers = held_optimizers(model, state.variable_objects()).values()
    found = [
        *model.weights,
        *(one for optimizer in (model.optimizer, *optimizers) for one in getattr(optimizer, "variables", ())),
    ]
    return list({id(one): one for one in found}.values())
