"""Decides which saved model of a script, if any, a model continues.

Order alone does not identify a model, because a restarted search skips its finished trials. A finished call is returned
only to an identical one at the same place in the script. Training continues on other data only at that place, too.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from tfdist_ext._src.checkpoint.format.saved_settings import changes

BATCH_SIZE, SEED, BOUND = "the batch size", "the random seed", "the loop bound"
DATA, TRIAL, UNKNOWN = "the data", "the parameters of the trial", "unknown"


@dataclasses.dataclass(frozen=True, kw_only=True)
class Identity:
    """A model at its first call of `fit`.

    Attributes:
        model: See `Settings.model`.
        training: Its custom code, its data, and the arguments of `fit`.
        start: What depends on earlier random numbers or on files that the script writes, such as the initial weights.
        epochs: The argument of `fit`.
        platform: What can change the description of an unchanged script, such as the number of replicas.
        place: See `call_place.describe`.
        random: A fingerprint of the random state of the process, or an empty string.
    """

    model: dict[str, str]
    training: dict[str, str]
    start: dict[str, str]
    epochs: int
    platform: str
    place: dict[str, str] = dataclasses.field(default_factory=dict)
    random: str = ""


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
        kind: "same", "unverified" or "continued" if its checkpoints are restored; "new" if it has none, or "twin" if it
            also equals the closest model in all but its place; "repeated" if an uninterrupted run would have drawn
            other random numbers for such a twin; or "changed" if the script's only model has changed.
        changes: The differences from the closest saved model.
        closest: The folder of that model.
    """

    number: int
    kind: str
    changes: Sequence[str] = ()
    closest: int = 0


def choose(
    own: Identity, folders: Mapping[int, Folder], taken: Sequence[int], *, has_reseeded: bool = True
) -> Choice:
    """Selects a folder.

    Args:
        own: The model.
        folders: Those that existed when the script started.
        taken: Those of its earlier models.
        has_reseeded: Whether the script has set a seed of its own.
    """
    turn = len(taken) + 1 if list(taken) == list(range(1, len(taken) + 1)) else None
    in_turn = folders.get(turn or 0, Folder(None, 0, False))
    if turn and in_turn.fit and in_turn.identity is None:
        return Choice(turn, "unverified")
    accepted, rejected, twins, other_starts = [], [], [], []
    for number, (saved, fit, is_finished) in folders.items():
        if saved is None or number in taken:
            continue
        model, training = changes(own.model, saved.model), changes(own.training, saved.training)
        is_extended = own.epochs > saved.epochs and fit <= 1
        if own.epochs != saved.epochs and not is_extended:
            training["epochs"] = f"epochs (from {saved.epochs} to {own.epochs})"
        found = [*model.values(), *training.values(), *changes(own.start, saved.start).values()]
        elsewhere = _other_place(own.place, saved.place)
        was_interrupted = not is_finished and number == max(folders)
        is_other = bool(model) and own.platform == saved.platform
        continued = Choice(number, "continued", found + elsewhere, number)
        if not found and not elsewhere:
            accepted.append((int(is_extended), Choice(number, "same")))
        elif not fit:
            continue
        elif elsewhere:
            # The loop of a daily job may count days, and a loop over the remaining work starts to count anew.
            if (was_interrupted and not found) or (
                is_extended and len(folders) == 1 == turn and not is_other
            ):
                accepted.append((3, continued))
            elif not found and own.random == saved.random:
                twins.append((number, elsewhere))
            else:
                rejected.append((len(found) + 0.5, number, found + elsewhere))
        elif is_other and len(folders) == 1 and number == turn:
            return Choice(number, "changed", found, number)
        elif is_other or (len(folders) > 1 and (model or BATCH_SIZE in training)):
            rejected.append((len(found), number, found))
        elif (was_interrupted and not training) or (number == turn and (was_interrupted or is_extended)):
            accepted.append((2, continued))
        else:
            rejected.append((len(found), number, found))
            other_starts += [continued] * (not training and saved.place.keys() >= _running(own))
    # A folder without checkpoints cannot correct the random numbers of a twin.
    if accepted := [one for one in accepted if folders[one[1].number].fit or not twins]:
        return min(accepted)[1]
    used = {*taken, *(number for number, folder in folders.items() if folder.fit)}
    free = min(set(range(1, len(used) + 2)) - used)
    if not twins:
        _, closest, found = min(rejected, default=(0, 0, []))
        return Choice(free, "new", found, closest)
    if has_reseeded and not any(_has_drawn_on(own, folder.identity) for folder in folders.values()):
        return Choice(free, "twin", twins[0][1], twins[0][0])
    # The script has skipped work, and its random numbers start over. The model at this place has the right ones.
    return other_starts[0] if other_starts else Choice(free, "repeated", twins[0][1], twins[0][0])


def _other_place(own: Mapping[str, str], saved: Mapping[str, str]) -> list[str]:
    """Returns the differences between two places. A longer loop adds work, but a shorter one may skip some."""
    phrases = (
        phrase
        for subject, phrase in changes(own, saved).items()
        if subject != TRIAL
        and not (subject.startswith(BOUND) and _may_be_longer(own[subject], saved[subject]))
    )
    return list(dict.fromkeys(phrases))


def _may_be_longer(bound: str, saved: str) -> bool:
    return UNKNOWN in (bound, saved) or int(bound) > int(saved)


def ambiguity(own: Identity, number: int, folders: Mapping[int, Folder]) -> str:
    """Returns why a finished model might stand in for a later one that differs in its random numbers, if it might."""
    saved, _, is_finished = folders.get(number, Folder(None, 0, False))
    if saved is None or not is_finished:
        return ""
    for subject, text in own.place.items():
        if subject.startswith(BOUND) and UNKNOWN in (text, saved.place.get(subject)):
            return f"{subject} is not in a variable"
    others = (one.identity for key, one in folders.items() if key != number and one.identity)
    if saved.place and any(
        (one.place, one.training.get(DATA)) == (saved.place, saved.training.get(DATA)) for one in others
    ):
        return "no loop variable tells the script's models apart"
    return ""


def repeats_trial(own: Identity, folders: Mapping[int, Folder]) -> bool:
    """Returns whether a new trial has the parameters of the first one, as it does if a sampler starts over."""
    first, _, is_finished = folders.get(1, Folder(None, 0, False))
    if first is None or not is_finished or TRIAL not in own.place:
        return False
    return first.place.get(TRIAL) == own.place[TRIAL] and bool(_other_place(own.place, first.place))


def _running(identity: Identity) -> set[str]:
    return {subject for subject, text in identity.place.items() if text}


def _has_drawn_on(own: Identity, saved: Identity | None) -> bool:
    """Returns whether an equal model was created from later random numbers of the same seed."""
    if saved is None or saved.random in ("", own.random):
        return False
    return saved.start.get(SEED) == own.start.get(SEED) and not changes(own.model, saved.model)
