"""Decides which saved model of a script, if any, a model continues.

Order alone does not identify a model, because a restarted search skips its finished trials. A finished call is returned
only to an identical one. Training continues on other data only where the model is at its place in the script.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from tfdist_ext.checkpoint.format.saved_settings import changes

BATCH_SIZE = "the batch size"


@dataclasses.dataclass(frozen=True, kw_only=True)
class Identity:
    """A model at its first call of `fit`.

    Attributes:
        model: See `Settings.model`.
        training: Its custom code, its data, and the arguments of `fit`.
        start: What depends on earlier random numbers or on files that the script writes, such as the initial weights.
        epochs: The argument of `fit`.
        platform: What can change the description of an unchanged script, such as the number of replicas.
    """

    model: dict[str, str]
    training: dict[str, str]
    start: dict[str, str]
    epochs: int
    platform: str


class Folder(NamedTuple):
    """A subdirectory.

    Attributes:
        identity: None if it was not recorded.
        fit: The call that saved its newest checkpoint; 0 if it has none.
        is_finished: Whether that checkpoint is the end of the call.
    """

    identity: Identity | None
    fit: int
    is_finished: bool


class Choice(NamedTuple):
    """The result of `choose`.

    Attributes:
        number: The folder to use.
        kind: "same", "unverified" or "continued" if its checkpoints are restored; "new" if it has none; or "changed"
            if the script's only model has changed.
        changes: The differences from the closest saved model.
        closest: The folder of that model.
    """

    number: int
    kind: str
    changes: Sequence[str] = ()
    closest: int = 0


def choose(own: Identity, folders: Mapping[int, Folder], taken: Sequence[int]) -> Choice:
    """Selects a folder, given those that existed when the script started and those of its earlier models."""
    place = len(taken) + 1 if list(taken) == list(range(1, len(taken) + 1)) else None
    at_place = folders.get(place or 0, Folder(None, 0, False))
    if place and at_place.fit and at_place.identity is None:
        return Choice(place, "unverified")
    accepted, rejected = [], []
    for number, (saved, fit, is_finished) in folders.items():
        if saved is None or number in taken:
            continue
        model, training = changes(own.model, saved.model), changes(own.training, saved.training)
        is_extended = own.epochs > saved.epochs and fit <= 1
        if own.epochs != saved.epochs and not is_extended:
            training["epochs"] = f"epochs (from {saved.epochs} to {own.epochs})"
        found = [*model.values(), *training.values(), *changes(own.start, saved.start).values()]
        was_interrupted = not is_finished and number == max(folders)
        is_other = bool(model) and own.platform == saved.platform
        if not found:
            accepted.append((int(is_extended), Choice(number, "same")))
        elif not fit:
            continue
        elif is_other and len(folders) == 1 and number == place:
            return Choice(number, "changed", found, number)
        elif is_other or (len(folders) > 1 and (model or BATCH_SIZE in training)):
            rejected.append((len(found), number, found))
        elif (was_interrupted and not training) or (number == place and (was_interrupted or is_extended)):
            accepted.append((2, Choice(number, "continued", found, number)))
        else:
            rejected.append((len(found), number, found))
    if accepted:
        return min(accepted)[1]
    used = {*taken, *(number for number, folder in folders.items() if folder.fit)}
    free = min(set(range(1, len(used) + 2)) - used)
    _, closest, found = min(rejected, default=(0, 0, []))
    return Choice(free, "new", found, closest)
