"""What do a `fit`'s callbacks remember, and how do they get it back?

A callback with `state_dict` and `load_state_dict` says so itself. Of the others, the attributes that have changed
since before the `on_train_begin` of their first `fit` are their state, and those that have not are settings, which the
program that resumes gives anew. What its `on_train_begin` and `on_epoch_begin` have changed by then counts for nothing:
it may come of what was restored.
"""

from __future__ import annotations

import dataclasses
import weakref
from collections.abc import Callable, Collection, Sequence
from typing import Any

import keras
from absl import logging

from tfdist_ext._src.checkpoint.format import plain_data
from tfdist_ext._src.checkpoint.format.manifest import Piece
from tfdist_ext._src.checkpoint.state import callback_code
from tfdist_ext._src.checkpoint.state.callback_attributes import (
    VARIABLES,
    is_always_state,
    is_of_keras,
    is_of_model,
    is_path,
    is_reference,
    of_others,
    why_no_state,
    without_sign,
)
from tfdist_ext._src.checkpoint.state.outside_state import OutsideState, digest
from tfdist_ext._src.checkpoint.state.written_files import WrittenFiles

# The entry of the `OutsideState`. No class has this name.
_OUTSIDE = "/outside"
# They say how one fit is shown.
_SHOWS_ONLY = (
    "ProgbarLogger",
    "RemoteMonitor",
    "TerminateOnNaN",
    "TensorBoard",
    "LambdaCallback",
    "CSVLogger",
)


@dataclasses.dataclass
class Attributes:
    """The attributes of a callback at one moment.

    Attributes:
        texts: Those that can be written, as text.
        references: Those that the callback only refers to.
        unwritable: Names of those that hold state and cannot be written.
    """

    texts: dict[str, bytes]
    references: dict[str, Any]
    unwritable: list[str]


# Of each callback that a program uses, what it was before its first `fit`; it is held, so that its `id` stays its own.
Baselines = dict[int, tuple[Any, Attributes]]


@dataclasses.dataclass
class LeftCallbacks:
    """The callbacks of a `fit` that raised.

    Attributes:
        entries: For each, a weak reference, and its `Attributes.texts` before its first `fit` and after the exception.
    """

    entries: list[tuple[weakref.ref[Any], dict[str, bytes], dict[str, bytes]]] = dataclasses.field(
        default_factory=list
    )


class CallbackStates:
    """The state of the callbacks of one `fit`.

    Args:
        callbacks: All of its callbacks, in order, before `on_train_begin`.
        own: Those that need no saving: ours.
        baselines: Of the callbacks of earlier fits; those of this one are added.

    Attributes:
        given: All of the callbacks.
        files: The model files that they save.
        uncaptured: The pieces that the latest `pieces` found incomplete, of callbacks that steer training.
    """

    def __init__(self, callbacks: Sequence[Any], own: Sequence[Any] = (), baselines: Baselines | None = None):
        self.given = list(callbacks)
        self.files = WrittenFiles([one for one in callbacks if one not in own])
        kept = [callback for callback in callbacks if callback not in own and not _shows_only(callback)]
        self._callbacks = dict(zip(_names(kept), kept, strict=True))
        baselines = {} if baselines is None else baselines
        for callback in kept:
            baselines.setdefault(id(callback), (callback, _attributes(callback, self.is_saved_otherwise)))
        self._first = {name: baselines[id(callback)][1] for name, callback in self._callbacks.items()}
        self._begun = self._first
        watched = [one for one in callbacks if one not in own and not self.has_state_dict(one)]
        self._watched = dict(zip(_names(watched), watched, strict=True))
        self._outside = OutsideState({})
        self._unwritable: dict[str, dict[str, str | None]] = {}
        self._reported: set[str] = set()
        self.uncaptured: list[Piece] = []
        self._edits: dict[str, dict[str, bytes]] = {}

    def locate(self, path: str) -> str:
        """Returns where this process stores the file that a callback saves to a path."""
        return path

    def left(self) -> LeftCallbacks:
        """Records the callbacks after an exception."""
        return LeftCallbacks(
            [
                (weakref.ref(one), self._first[name].texts, _attributes(one, self.is_saved_otherwise).texts)
                for name, one in self._callbacks.items()
            ]
        )

    def resume(self, left: LeftCallbacks) -> None:
        """Makes `load` keep the attributes of reused callbacks that the program has changed since the exception."""
        for reference, first, last in left.entries:
            for name in (name for name, one in self._callbacks.items() if one is reference()):
                now = _attributes(reference(), self.is_saved_otherwise).texts
                self._first[name].texts = first
                self._edits[name] = {key: text for key, text in now.items() if text != last.get(key)}

    def is_saved_otherwise(self, value: object) -> bool:
        """Returns whether a subclass saves the value of an attribute."""
        return False

    def is_restored_in_place(self, value: object) -> bool:
        """Returns whether other references to the value of an attribute see the restored state."""
        return False

    def has_state_dict(self, callback: Any) -> bool:
        """Returns whether a callback defines its own state."""
        return hasattr(callback, "state_dict")

    def report_outside_state(self, piece: Piece) -> Piece | None:
        """Warns once about state that a callback keeps outside its attributes, or returns the piece that says so."""
        if (name := piece.name.partition("/")[2]) not in self._reported:
            self._reported.add(name)
            logging.warning("Checkpoints lack some state of the callback `%s`: %s.", name, piece.reason)
        return None

    def begun(self, saved: Sequence[object] = (), of_input: Collection[object] = ()) -> None:
        """Notes what the callbacks are after all `on_train_begin`; see `OutsideState` for the arguments."""
        held = [value for callback in self._callbacks.values() for value in vars(callback).values()]
        saved = [*saved, *filter(self.is_restored_in_place, held)]
        self._outside = OutsideState(self._watched, saved, of_input)
        self._begun = {
            name: _attributes(callback, self.is_saved_otherwise) for name, callback in self._callbacks.items()
        }
        self._unwritable = {
            name: {key: digest(vars(self._callbacks[name])[key]) for key in attributes.unwritable}
            for name, attributes in self._begun.items()
        }

    def state(self) -> dict[str, Any]:
        """Returns the state by name of the callback, as plain data."""
        state = {name: self._state_of(name) for name in self._callbacks}
        if outside := self._outside.state():
            state[_OUTSIDE] = {"kind": "outside", "state": outside}
        return state

    def attribute_pieces(self) -> list[Piece]:
        """Like `pieces`, without the state outside the callbacks, which shows only during training."""
        return [self._piece(name, callback) for name, callback in self._callbacks.items()]

    def pieces(self) -> list[Piece]:
        """Says of each callback whether it can be saved as it is now."""
        pieces = {piece.name: piece for piece in self.attribute_pieces()}
        found = dict(zip(self._callbacks, pieces.values(), strict=True))
        incomplete = [
            (self._callbacks[name], one)
            for name, one in found.items()
            if not one.captured and self._has_lost(name)
        ]
        for name, paths in self._outside.unsaved().items():
            listed = ", ".join(f"`{path}`" for path in list(paths)[:5])
            reason = f"it uses {listed}, which can change while training and cannot be saved; keep plain data instead"
            piece = Piece(name=f"callbacks/{name}", captured=False, reason=reason)
            incomplete += [(self._watched[name], piece)] * any(paths.values())
            if self.report_outside_state(piece):
                pieces[piece.name] = piece
        self.uncaptured = [piece for callback, piece in incomplete if callback_code.steers_training(callback)]
        return list(pieces.values())

    def load(self, state: dict[str, Any]) -> list[str]:
        """Gives the callbacks their state back.

        Returns:
            Sentences about what was not: callbacks that the program lacks, and attributes that no checkpoint may set.
        """
        unknown = sorted(name for name in set(state) - {*self._callbacks, _OUTSIDE} if state[name]["state"])
        notes = [f"callback {name} is only in the checkpoint" for name in unknown]
        notes += [
            f"`{path}` starts with another value than in the saved run, and stays as the program has it"
            for path in self._outside.load(state.get(_OUTSIDE, {}).get("state", {}))
        ]
        for name, callback in self._callbacks.items():
            own = state.get(name)
            if own is None:
                continue
            if own["kind"] == "state_dict":
                callback.load_state_dict(own["state"])
                continue
            notes += _set(callback, own["state"])
            if own["kind"] == "changed":
                _set(callback, self._unchanged(name, own["state"]))
            if isinstance(callback, keras.callbacks.History):
                _rename_counts(callback.history)
        for name, texts in self._edits.items():
            _set(self._callbacks[name], {key: plain_data.loads(text) for key, text in texts.items()})
        return notes

    def _unchanged(self, name: str, saved: dict[str, Any]) -> dict[str, Any]:
        """Returns what the run that was saved had left as it was, and something has changed here meanwhile."""
        callback = self._callbacks[name]
        first, now = self._first[name].texts, _attributes(callback, self.is_saved_otherwise).texts
        return {
            attribute: plain_data.loads(first[attribute])
            for attribute, text in now.items()
            if attribute not in saved
            and attribute in first
            and first[attribute] != text
            and not is_path(getattr(callback, attribute))
        }

    def _changed(self, name: str, now: Attributes) -> list[str]:
        """Returns the attributes that are not as before the first `fit`."""
        callback, first = self._callbacks[name], self._first[name].texts
        return [
            attribute
            for attribute, text in now.texts.items()
            if is_always_state(callback, attribute) or text != first.get(attribute)
        ]

    def _state_of(self, name: str) -> dict[str, Any]:
        callback = self._callbacks[name]
        if self.has_state_dict(callback):
            return {"kind": "state_dict", "state": callback.state_dict()}
        changed = self._changed(name, _attributes(callback, self.is_saved_otherwise))
        values = {attribute: getattr(callback, attribute) for attribute in changed}
        return {
            "kind": "changed",
            "state": {
                attribute: value
                for attribute, value in values.items()
                if why_no_state(callback, attribute, value) is None
            },
        }

    def _piece(self, name: str, callback: Any) -> Piece:
        piece = f"callbacks/{name}"
        if self.has_state_dict(callback):
            return Piece(name=piece, captured=True, reason="its state_dict()")
        reasons = self._not_captured(name, callback)
        if reasons:
            return Piece(
                name=piece,
                captured=False,
                reason=f"{'; '.join(reasons)}; give it state_dict and load_state_dict",
            )
        return Piece(name=piece, captured=True, reason="the attributes that `fit` changed")

    def _not_captured(self, name: str, callback: Any) -> list[str]:
        now = _attributes(callback, self.is_saved_otherwise)
        unwritable = ", ".join(f"`{attribute}`" for attribute in now.unwritable)
        return [f"{unwritable} cannot be written as plain data"] * bool(unwritable) + self._lost_changes(
            name, now
        )

    def _has_lost(self, name: str) -> bool:
        """Returns whether training has changed what is not captured. Other such objects are settings."""
        callback = self._callbacks[name]
        now, first = _attributes(callback, self.is_saved_otherwise), self._unwritable.get(name, {})
        digests = {key: digest(vars(callback)[key]) for key in now.unwritable}
        is_changed = any(one is None or one != first.get(key) for key, one in digests.items())
        return is_changed or bool(self._lost_changes(name, now))

    def _lost_changes(self, name: str, now: Attributes) -> list[str]:
        callback, begun, reasons = self._callbacks[name], self._begun[name], []
        if not is_of_keras(callback):
            reasons += [
                f"`{attribute}` became a {type(value).__name__} while training, which cannot be written as plain data"
                for attribute, value in now.references.items()
                if attribute in begun.texts or begun.references.get(attribute, value) is not value
            ]
        for attribute in self._changed(name, now):
            why = why_no_state(callback, attribute, getattr(callback, attribute))
            # What `on_train_begin` sets, and nothing since, is set again by that of the run that resumes.
            if why is not None and now.texts[attribute] != begun.texts.get(attribute):
                reasons.append(f"`{attribute}` {why}, and was changed while training")
        return reasons


def _set(callback: Any, values: dict[str, Any]) -> list[str]:
    """Sets the attributes that may be state; returns sentences about the others."""
    notes = []
    for attribute, value in values.items():
        why = why_no_state(callback, attribute, value)
        if why is None:
            setattr(callback, attribute, value)
        elif attribute != "min_delta":  # Saved by an earlier version, with a sign of no meaning.
            notes.append(f"`{attribute}` of {type(callback).__name__} {why}, and stays as the program has it")
    return notes


def _shows_only(callback: Any) -> bool:
    return type(callback).__name__ in _SHOWS_ONLY and is_of_keras(callback)


def _names(callbacks: Sequence[Any]) -> list[str]:
    kinds = [type(callback).__name__ for callback in callbacks]
    return [
        f"{kind}_{kinds[:index].count(kind)}" if kinds[:index].count(kind) else kind
        for index, kind in enumerate(kinds)
    ]


def _attributes(callback: Any, is_excluded: Callable[[object], bool]) -> Attributes:
    found = Attributes({}, {}, [])
    for name, value in vars(callback).items():
        if of_others(callback, name) or is_excluded(value):
            continue
        if is_reference(value):
            found.references[name] = value
            continue
        if is_of_model(value, callback.model):
            continue
        try:
            if isinstance(value, VARIABLES):
                raise TypeError("Its value could be written, but an array would come back.")
            found.texts[name] = plain_data.dumps(without_sign(callback, name, value), name)
        except TypeError:
            # What else Keras' own callbacks hold is known, and none of it is state.
            if isinstance(value, (list, dict, set, tuple)) or not is_of_keras(callback):
                found.unwritable.append(name)
    return found


def _rename_counts(history: dict[str, list[Any]]) -> None:
    """Converts the keys of `UpdateLogs` that releases up to 0.6.0 stored, alone or beside the current ones."""
    for count in ("applied", "dropped", "lost") if "staleness_p50" in history else ():
        old, new = history.pop(f"{count}_sets", []), history.get(f"{count}_pushes", [])
        if old and len(new) < len(history["staleness_p50"]):
            history[f"{count}_pushes"] = [*old, *new]
