"""Decides whether a call of `fit` starts a new phase of training or repeats the previous call."""

from __future__ import annotations

import dataclasses
import weakref
from typing import Any

import keras
import tensorflow as tf

from tfdist_ext import compat
from tfdist_ext.checkpoint.state.fit_calls import FitCalls
from tfdist_ext.checkpoint.state.training_state import TrainingState
from tfdist_ext.checkpoint.workers.participants import Participants
from tfdist_ext.data import fingerprints

_NUM_SAMPLED_WEIGHTS, _SMALL_SIZE = 8, 1 << 16


@dataclasses.dataclass
class _LatestCall:
    calls: FitCalls
    optimizer: weakref.ref[Any]
    step: int = 0
    sample: list[str] | None = None


_latest: weakref.WeakKeyDictionary[keras.Model, dict[str, _LatestCall]] = weakref.WeakKeyDictionary()


def begin(state: TrainingState, directory: str, participants: Participants) -> None:
    """Sets `state.fit` for a call that starts. Runs on every worker.

    A call after one that raised takes its number, unless the model was compiled again. A new state for the same model
    and directory counts as a restart of the script, unless the model has changed since its last call ended.
    """
    model: keras.Model = state.model
    latest = _latest.setdefault(model, {}).get(directory)
    is_recompiled = latest is not None and latest.optimizer() is not model.optimizer
    if latest is not None and latest.calls is state.calls:
        if is_recompiled and state.fit > len(state.calls.finished):
            state.calls.finished.append(None)
    elif latest is not None and latest.sample is not None and not state.step:
        has_changed = is_recompiled or latest.sample != _sample(model)
        if any(participants.gather(has_changed, "new phase", stream="restore")):
            state.calls, state.step = latest.calls, latest.step
    state.fit = len(state.calls.finished) + 1
    _latest[model][directory] = _LatestCall(state.calls, weakref.ref(model.optimizer or model))


def end(state: TrainingState, directory: str) -> None:
    """Notes what a call that has finished leaves behind."""
    latest = _latest[state.model][directory]
    latest.step, latest.sample = state.step, _sample(state.model)


def _sample(model: keras.Model) -> list[str]:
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
