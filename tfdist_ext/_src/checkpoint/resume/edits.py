"""Keeps a restore from silently undoing what the program has done to the weights.

A restarted script repeats the edits that it made before `fit`, and the checkpoint already includes those. Each
checkpoint therefore records how its call started. Other edits are repeated after the restore, or reported.
"""

from __future__ import annotations

import contextlib
import functools
import weakref
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from typing import Any, NamedTuple

import keras
from absl import logging

from tfdist_ext._src.base import compat
from tfdist_ext._src.checkpoint.format.saved_state import Plain, SavedState
from tfdist_ext._src.checkpoint.state import model_settings
from tfdist_ext._src.checkpoint.state.training_state import TrainingState
from tfdist_ext._src.checkpoint.tensors import names, weight_digests
from tfdist_ext._src.checkpoint.tensors.weight_digests import Digests
from tfdist_ext._src.checkpoint.workers.participants import Participants
from tfdist_ext._src.sharding.dynamic import journal
from tfdist_ext._src.sharding.dynamic.table import DynamicTable, tables_among
from tfdist_ext._src.step.loop.callbacks import nested

CREATED, RESTORED, TRAINED = "created", "restored", "trained"


class _Baseline(NamedTuple):
    """The weights when a manager first saw a model, restored it or finished a `fit`; none during training."""

    event: str
    digests: Digests


_baselines: weakref.WeakKeyDictionary[keras.Model, _Baseline] = weakref.WeakKeyDictionary()


def watch(model: keras.Model | None) -> None:
    """Starts to notice edits of a model."""
    if model is not None and model not in _baselines:
        _baselines[model] = _Baseline(CREATED, weight_digests.of_model(model))


def settle(model: keras.Model | None, event: str, digests: Digests | None = None) -> None:
    """Notes that a watched model has no pending edits. `digests` are the current ones, if they are known."""
    if model is not None and model in _baselines:
        _baselines[model] = _Baseline(event, weight_digests.of_model(model) if digests is None else digests)
        for table in tables_among(model.weights):
            table.journal = journal.Journal()


def training(model: keras.Model | None) -> None:
    """Notes that steps change the weights, so that edits cannot be told from them."""
    if model is not None and model in _baselines and _baselines[model] != (TRAINED, {}):
        settle(model, TRAINED, {})


class Edits:
    """What a program has done to its model before a possible restore. Runs on every worker.

    Attributes:
        event: What last happened to the model before these edits, or None if it is not watched.
        is_edited: Whether any worker has changed weights since then.
        may_have_trained: Whether steps of a custom loop may be among the changes.
        are_kept: Whether there are edits, and they stay in place of the restored values.
        are_new: Whether `resolve` has found a lost edit that the saved run had certainly not made.
        after: The fingerprints after the restore, if `resolve` has needed them.
    """

    def __init__(self, state: TrainingState, participants: Participants) -> None:
        self._state, self._participants = state, participants
        baseline = None if state.model is None else _baselines.get(state.model)
        self._model = state.model if baseline else None
        self.event = baseline.event if baseline else None
        self._before = weight_digests.of_model(self._model)
        self._touched = weight_digests.changed(self._before, baseline.digests if baseline else {})
        self._has_baseline = bool(baseline and baseline.digests)
        self.may_have_trained = self.event != CREATED and (self.event == RESTORED or not self._has_baseline)
        self.is_edited = any(participants.gather(bool(self._touched), "edited weights", stream="restore"))
        self.are_kept = self.are_new = False
        self.after: Digests | None = None
        self._restored: Digests = {}
        self._by_callbacks: set[int] = set()

    def keep(self) -> None:
        """Notes that no restore follows, because the program has restored the checkpoint before its edits."""
        settle(self._model, RESTORED, self._before)
        self._touched, self.event = set(), RESTORED
        self._has_baseline, self.are_kept = True, self.is_edited

    def callbacks_begin(self) -> None:
        """Starts to notice edits in `on_train_begin`."""
        self._restored = weight_digests.of_model(self._model)

    def callbacks_end(self) -> None:
        """Notes those edits, which are about to be reverted."""
        if self._restored:
            self._by_callbacks = weight_digests.changed(weight_digests.of_model(self._model), self._restored)

    def resolve(
        self, restored: SavedState | None, *, extends: bool, is_requested: bool = False
    ) -> tuple[Plain | None, list[str]]:
        """Repeats what can be repeated after a restore.

        Args:
            restored: The record of the restored checkpoint, or None if there was none.
            extends: Whether a finished call is trained further, as in a daily job.
            is_requested: Whether the program has asked for the checkpoint, so that nothing is repeated.

        Returns:
            The `SavedState.start` of later checkpoints, and the paths of the weights whose edits are lost.
        """
        weights = [] if self._model is None else self._model.weights
        tables = tables_among(weights)
        ids = [edit.digest for table in tables for edit in table.journal.edits]
        own: Plain = {"seed": seeds_of(self._model), "weights": list(self._before.values()), "ids": ids}
        start = saved = own if restored is None else restored.start
        if restored is None or self._model is None:
            return start, []
        is_new_day = extends and self._state.fit <= 1
        lost, new = self._overwritten(saved, is_new_day, is_requested)
        lost |= self._by_callbacks
        known = saved["ids"] if saved else None
        repeats = extends and not is_requested
        if repeats:
            repeats = all(
                one == ids for one in self._participants.gather(ids, "edited IDs", stream="restore")
            )
            start = (saved or own) | {"ids": ids}
        for table in tables:
            if edits := list(table.journal.edits):
                lost -= set(map(id, table.variables))
                new -= set(map(id, table.variables))
                pending = (
                    edits if is_new_day else [edit for edit in edits if edit.digest not in (known or ())]
                )
                repeated = journal.to_repeat(pending, known) if repeats and (saved or is_new_day) else []
                _repeat(table, repeated, restored.step)
                if len(repeated) < len(pending):
                    lost.add(id(table.variable))
                    self.are_new |= known is not None and any(edit.digest not in known for edit in pending)
            elif table.journal.num_bytes and is_new_day:
                lost.add(id(table.variable))
                self.are_new = True
        self.are_new |= bool(new)
        return start, [weight.path for weight in weights if id(weight) in lost]

    def _overwritten(
        self, saved: Mapping[str, Any] | None, is_new_day: bool, is_requested: bool
    ) -> tuple[set[int], set[int]]:
        """Returns the weights whose edits may be lost, and those among them that differ from the saved run's start."""
        start = weight_digests.comparable(self._before, saved["weights"] if saved else [])
        differing = weight_digests.changed(self._before, start)
        found = self._touched if is_new_day else self._touched - (start.keys() - differing)
        is_same_seed = (
            saved is not None and saved["seed"] is not None and saved["seed"] == seeds_of(self._model)
        )
        if saved and (self.event == CREATED or not self._has_baseline) and self._state.position is not None:
            # Edits before the manager existed show only against the start of the saved run. Under another seed they
            # look like the initialization; a plain restart then has no reason to make new ones, but a new day has.
            if is_same_seed or (is_new_day and not is_requested):
                found = found | differing
        self.after = weight_digests.of_model(self._model) if found else None
        lost = found & weight_digests.changed(self.after or {}, self._before)
        certain = differing if is_same_seed else differing & self._touched if is_new_day else set()
        # A job may adapt such a layer to the data of each day, and expects the saved statistics.
        adapted = [
            layer for layer in compat.layers_of(self._model) if isinstance(layer, keras.layers.Normalization)
        ]
        return lost, lost & certain - {id(weight) for layer in adapted for weight in layer.weights}


def seeds_of(model: keras.Model | None) -> str | None:
    """Returns a fingerprint of the seeds from which the initial weights follow, or None in an unseeded program."""
    if model is None or compat.global_seed() is None:
        return None
    values = (value for layer in compat.layers_of(model) for value in vars(layer).values())
    seeds = (vars(one).get("seed") for one in values if isinstance(one, keras.Initializer))
    return model_settings.digest([compat.global_seed(), *(seed for seed in seeds if isinstance(seed, int))])


def _repeat(table: DynamicTable, edits: Collection[journal.Edit], step: int) -> None:
    for edit in edits:
        edit.function(table, *edit.arguments)
    if num_rows := sum(len(edit.arguments[0]) for edit in edits if not edit.is_removal):
        logging.warning(
            "Restored step %d, and then repeated the `assign` of %d IDs of `%s`.", step, num_rows, table.name
        )


def warn_of_lost(paths: Collection[str], step: int) -> None:
    """Reports the result of `Edits.resolve`."""
    if paths:
        logging.warning(
            "Restoring step %d has overwritten %s, which discards any edits that this run had made to them. To keep "
            "edits, call `restore_or_initialize()`, then make them, and then call `fit`.",
            step, names.listing((f"`{path}`" for path in paths), 5),
        )  # fmt: skip


@contextlib.contextmanager
def at_train_end(model: keras.Model, callbacks: Iterable[keras.callbacks.Callback]) -> Iterator[set[int]]:
    """Yields a set that receives the weights which `on_train_end` edits. `EarlyStopping` makes no edit."""
    edited: set[int] = set()

    def watched(method: Callable[..., None], *arguments: Any, **keywords: Any) -> None:
        before = weight_digests.of_model(model)
        method(*arguments, **keywords)
        edited.update(weight_digests.changed(weight_digests.of_model(model), before))

    with contextlib.ExitStack() as stack:
        for callback in nested(callbacks):
            method = callback.on_train_end
            if not str(getattr(method, "__module__", "")).startswith("keras."):
                stack.enter_context(
                    compat.replaced(callback, on_train_end=functools.partial(watched, method))
                )
        yield edited
