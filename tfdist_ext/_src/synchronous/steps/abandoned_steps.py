"""Tells the participants of `fit` when the loss of a worker has ended a step before it changed anything."""

from __future__ import annotations

import weakref
from collections.abc import Callable
from typing import Any

import keras
import tensorflow as tf

from tfdist_ext._src.base import compat, errors
from tfdist_ext._src.data import graph_fingerprints
from tfdist_ext._src.data.replicas.distributed_iterator import DistributedIterator
from tfdist_ext._src.data.replicas.divisions import LiveDivision
from tfdist_ext._src.step.loop import loop as loops
from tfdist_ext._src.synchronous.steps.step import TrainStep

_LOSSES = (errors.PeerLostError, errors.CollectiveTimeoutError)
# A step refers to its model, and lives as long as the model's `train_function`.
_steps: weakref.WeakKeyDictionary[keras.Model, weakref.ref[TrainStep]] = weakref.WeakKeyDictionary()
_iterators: weakref.WeakKeyDictionary[keras.Model, weakref.ref[DistributedIterator]] = (
    weakref.WeakKeyDictionary()
)


def are_atomic(model: keras.Model) -> bool:
    """Returns whether each call of the model's `train_function` is applied either completely or not at all."""
    step = _steps[model]() if model in _steps else None
    if step is None or model.run_eagerly or model.steps_per_execution > 1:
        return False
    extended = model.distribute_strategy.extended
    is_sharded = extended.shards_optimizer or any(feature.divides_model for feature in extended.features)
    return step.commits_last and extended.outlives_peers and not is_sharded


def fingerprint_of(model: keras.Model) -> str | None:
    """Returns the fingerprint of a model's traced training step, or None if it cannot run without some worker."""
    step = _steps[model]() if model in _steps else None
    if step is None or step.graph is None or step.plan.verdict.is_inconclusive or not are_atomic(model):
        return None
    return graph_fingerprints.of_graphs([step.graph], compat.function_nodes)


def digest_of_batch(model: keras.Model, *, draws: bool = False) -> int | None:
    """Identifies the batch of the latest training step, or with `draws` the next one, which it consumes.

    Requires a step with a fingerprint. Returns None at the end of the input.
    """
    if draws and next(_iterators[model]() or iter(()), None) is None:
        return None
    return _keeper_of(model).latest_digest()


def _keeper_of(model: keras.Model) -> LiveDivision:
    return model.distribute_strategy.extended.pacing.of(TrainStep.method).live.keeper


def reporting(step: Any, function: Callable[[Any], Any]) -> Callable[[Any], Any]:
    """Wraps the function that runs a training step on the next batch of an iterator."""
    model, group = step.model, step.model.distribute_strategy.process_group
    if group is None or not isinstance(step, TrainStep):
        return function
    _steps[model] = weakref.ref(step)

    @tf.autograph.experimental.do_not_convert
    def run(iterator: Any) -> Any:
        if isinstance(iterator, DistributedIterator):
            _iterators[model] = weakref.ref(iterator)
        try:
            return function(iterator)
        except (errors.CollectiveError, tf.errors.OpError) as error:
            cause = error if isinstance(error, errors.CollectiveError) else group.last_failure
            is_loss = isinstance(cause, _LOSSES) and (cause is error or type(cause).__name__ in str(error))
            if is_loss and (loop := loops.current()) and loop.model is step.model and are_atomic(step.model):
                goes_on = [participant.step_abandoned(cause.task) for participant in loop.participants]
                # If the input has failed instead, the batch that it keeps is an earlier one.
                if any(goes_on) and cause is error:
                    again = iter(_keeper_of(model).again())
                    return function(
                        DistributedIterator(model.distribute_strategy, again, iterator.batch_size)
                    )
            raise

    return run
