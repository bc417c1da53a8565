"""Remembers the latest call of `fit` on each model and directory, and compares the next call with it."""

from __future__ import annotations

import dataclasses
import weakref
from typing import Any

import keras
import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.checkpoint.resume.numbering import Numbering, Previous, number_call
from tfdist_ext._src.checkpoint.state.fit_calls import FitCalls
from tfdist_ext._src.checkpoint.state.input_changes import InputIdentity
from tfdist_ext._src.checkpoint.state.input_description import identify
from tfdist_ext._src.checkpoint.state.training_state import TrainingState
from tfdist_ext._src.checkpoint.tensors import weight_digests
from tfdist_ext._src.checkpoint.workers.participants import Participants
from tfdist_ext._src.step.inputs import fingerprints

_NUM_SAMPLED_WEIGHTS, _SMALL_SIZE = 8, 1 << 16


@dataclasses.dataclass(kw_only=True)
class _LatestCall:
    calls: FitCalls
    number: int
    state: weakref.ref[TrainingState]
    optimizer: weakref.ref[Any]
    pipeline: weakref.ref[Any]
    data: InputIdentity
    first_data: InputIdentity
    first_epochs: tuple[int, int]
    epochs: tuple[int, int]
    step: int
    sample: list[str] | None = None
    digests: weight_digests.Digests | None = None


_latest: weakref.WeakKeyDictionary[keras.Model, dict[str, _LatestCall]] = weakref.WeakKeyDictionary()


def _compare(
    latest: _LatestCall, state: TrainingState, data: InputIdentity, workers: Participants
) -> Previous:
    model: keras.Model = state.model
    has_raised, is_state_new = latest.sample is None, latest.calls is not state.calls
    is_recompiled = latest.optimizer() is not model.optimizer
    # A restore by the script has replaced the weights, so they do not show a change.
    is_changed = (is_state_new and not has_raised and not state.step) and (
        is_recompiled
        or latest.sample != sample_of_weights(model)
        or latest.digests != weight_digests.of_model(model)
    )
    own = [
        is_changed,
        data.contents == latest.data.contents,
        *map(data.differs_from, (latest.data, latest.first_data)),
    ]
    answers = workers.gather(own, "previous call", stream="restore") if has_raised or is_state_new else [own]
    changed, same, differs, differs_from_first = zip(*answers, strict=True)
    return Previous(
        latest.number, len(latest.calls.finished), latest.epochs, latest.first_epochs, has_raised, is_state_new,
        is_recompiled, any(changed), all(same), any(differs) or (None if None in differs else False),
        any(differs_from_first), state.epoch,
    )  # fmt: skip


def begin(
    state: TrainingState, directory: str, workers: Participants, epochs: tuple[int, int], *, resumes: bool
) -> tuple[Numbering, FitCalls, int]:
    """Records a call that starts; see `number_call` for the arguments. Runs on every worker.

    Returns:
        Its number, and the earlier calls and the step that it continues. These can belong to an earlier state.
    """
    assert state.position is not None
    model: keras.Model = state.model
    pipeline, latest = state.position.pipeline, _latest.setdefault(model, {}).get(directory)
    is_own = latest is not None and latest.state() is state
    data = latest.data if latest and is_own and latest.pipeline() is pipeline else identify(pipeline)
    calls, step, first = state.calls, state.step, (data, epochs)
    if latest and (found := number_call(_compare(latest, state, data, workers), epochs, resumes=resumes)):
        calls, step = latest.calls, step if is_own else latest.step
    else:
        found = Numbering(len(calls.finished) + 1)
    if latest and found.number > 1:
        first = latest.first_data, latest.first_epochs
    _latest[model][directory] = _LatestCall(
        calls=calls, number=found.number, state=weakref.ref(state), optimizer=weakref.ref(model.optimizer or model),
        pipeline=weakref.ref(pipeline), data=data, first_data=first[0], first_epochs=first[1], epochs=epochs, step=step,
    )  # fmt: skip
    return found, calls, step


def end(state: TrainingState, directory: str, digests: weight_digests.Digests) -> None:
    """Notes what a call that has finished leaves behind."""
    latest = _latest[state.model][directory]
    latest.step, latest.sample, latest.digests = state.step, sample_of_weights(state.model), digests


def calls_so_far(state: TrainingState, directory: str) -> FitCalls:
    """Returns the calls of a state; for a new one, those of its model if a restart is still skipping them."""
    latest = None if state.model is None else _latest.get(state.model, {}).get(directory)
    return latest.calls if latest and not state.fit and latest.calls.ahead is not None else state.calls


def forget(model: keras.Model) -> None:
    """Makes the next call on a model its first, as in a new process."""
    _latest.pop(model, None)


def sample_of_weights(model: keras.Model) -> list[str]:
    """Returns fingerprints of the optimizer's scalars, such as the learning rate, and of a few small weights."""
    scalars = [
        variable for variable in getattr(model.optimizer, "variables", ())[:4] if not len(variable.shape)
    ]
    stored = [compat.stored(variable) for variable in [*model.weights, *scalars]]
    small = [
        one
        for one in stored
        if isinstance(one, tf.Variable) and (one.shape.num_elements() or 0) <= _SMALL_SIZE
    ]
    return [fingerprints.of_tensor(one.read_value()) for one in small[-_NUM_SAMPLED_WEIGHTS - len(scalars) :]]
