"""Decides whether a call of `fit` starts a new phase of training or repeats the previous call."""

from __future__ import annotations

import dataclasses
import weakref
from typing import Any

import keras
import tensorflow as tf
from absl import logging

from tfdist_ext import compat
from tfdist_ext.checkpoint.state.fit_calls import FitCalls
from tfdist_ext.checkpoint.state.input_changes import InputIdentity
from tfdist_ext.checkpoint.state.input_description import identify
from tfdist_ext.checkpoint.state.training_state import TrainingState
from tfdist_ext.checkpoint.tensors import weight_digests
from tfdist_ext.checkpoint.workers.participants import Participants
from tfdist_ext.data import fingerprints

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
    first_range: tuple[int, int]
    initial_epoch: int
    epochs: int
    step: int
    sample: list[str] | None = None
    digests: weight_digests.Digests | None = None


_latest: weakref.WeakKeyDictionary[keras.Model, dict[str, _LatestCall]] = weakref.WeakKeyDictionary()


def begin(
    state: TrainingState,
    directory: str,
    participants: Participants,
    *,
    initial_epoch: int,
    epochs: int,
    resumes: bool,
) -> bool:
    """Sets `state.fit` for a call that starts. Runs on every worker.

    A call after one that raised takes its number, unless the model was compiled again. A new state for the same model
    and directory counts as a restart of the script, unless the data or the model has changed. With
    `resumes`, a call that repeats one that raised may restore its checkpoint.

    Returns:
        Whether a new state has taken over the calls of an earlier one.
    """
    assert state.position is not None
    model: keras.Model = state.model
    pipeline, latest = state.position.pipeline, _latest.setdefault(model, {}).get(directory)
    is_known = latest is not None and latest.state() is state and latest.pipeline() is pipeline
    data = latest.data if latest is not None and is_known else identify(pipeline)
    takes_over = False
    if latest is not None and latest.calls is not state.calls:
        takes_over = _follows(
            latest, state, data, participants, 0 if initial_epoch else epochs - latest.epochs
        )
        if latest.sample is None and latest.number > 1:  # Only the cell of a later phase runs again.
            takes_over |= (
                (initial_epoch, epochs) == (latest.initial_epoch, latest.epochs) != latest.first_range
            )
        if takes_over:
            state.calls = latest.calls
            state.calls.may_resume |= latest.sample is None
    if latest is not None and latest.calls is state.calls:
        if latest.sample is None and latest.optimizer() is not model.optimizer and not takes_over:
            state.calls.finished += [None] * (latest.number - len(state.calls.finished))
        elif latest.sample is None and resumes:
            is_same = (
                data.contents == latest.data.contents
                and initial_epoch == latest.initial_epoch
                and (epochs == latest.epochs or epochs > state.epoch)
            )
            if all(participants.gather(is_same, "repeated call", stream="restore")):
                state.calls.may_resume = True
                del state.calls.finished[latest.number - 1 :]
        if latest.state() is not state:
            state.step = latest.step
    state.fit = len(state.calls.finished) + 1
    _latest[model][directory] = _LatestCall(
        calls=state.calls, number=state.fit, state=weakref.ref(state), optimizer=weakref.ref(model.optimizer or model),
        pipeline=weakref.ref(pipeline), data=data, first_data=latest.first_data if latest and state.fit > 1 else data,
        first_range=latest.first_range if latest and state.fit > 1 else (initial_epoch, epochs),
        initial_epoch=initial_epoch, epochs=epochs, step=state.step,
    )  # fmt: skip
    return takes_over


def _follows(
    latest: _LatestCall,
    state: TrainingState,
    data: InputIdentity,
    participants: Participants,
    more_epochs: int,
) -> bool:
    """Returns whether the call of a new state continues the script, instead of restarting it."""

    def on_any_worker(answer: bool) -> bool:
        return any(participants.gather(answer, "new phase", stream="restore"))

    if (
        latest.sample is None
    ):  # The call raised. Another attempt at the whole script starts with the first data.
        return latest.number > 1 and on_any_worker(bool(data.differs_from(latest.first_data)))
    model: keras.Model = state.model
    # A restore by the script has replaced the weights, so they do not show a change.
    if not state.step and on_any_worker(
        latest.optimizer() is not model.optimizer
        or latest.sample != sample_of_weights(model)
        or latest.digests != weight_digests.of_model(model)
    ):
        return True
    differs = data.differs_from(latest.data)
    # In doubt, a call trains all the epochs that it names, unless it only raises `epochs`.
    is_new_phase = on_any_worker(more_epochs <= 0 if differs is None else differs)
    if is_new_phase and more_epochs == 1:
        logging.warning(
            "This `fit` reads other data than the previous one, so it is a new phase and trains all %d epochs. To "
            "train only one more epoch, pass initial_epoch=%d.",
            latest.epochs + 1, latest.epochs,
        )  # fmt: skip
    return is_new_phase


def end(state: TrainingState, directory: str, digests: weight_digests.Digests) -> None:
    """Notes what a call that has finished leaves behind."""
    latest = _latest[state.model][directory]
    latest.step, latest.sample, latest.digests = state.step, sample_of_weights(state.model), digests


def calls_so_far(state: TrainingState, directory: str) -> FitCalls:
    """Returns the calls of a state; for a new one, those of its model if a restart is still skipping them."""
    latest = None if state.model is None else _latest.get(state.model, {}).get(directory)
    return latest.calls if latest and not state.fit and latest.calls.ahead is not None else state.calls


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
