"""Pads ragged tensors to the longest example of the global batch, as `TextVectorization` does on one device."""

from __future__ import annotations

import contextlib
import dataclasses
from collections.abc import Callable
from typing import Any

import keras
import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.step import replica_state
from tfdist_ext._src.step.keras import batch_statistics, differences, replica_collectives
from tfdist_ext._src.step.keras.hooks import is_synchronous
from tfdist_ext._src.step.plan import Replan, StepPlan
from tfdist_ext._src.step.replica_state import ReplicaState

FIX_LENGTH = "pad to a fixed length, for example with `output_sequence_length`"
_NESTED = "pads to the longest example inside a branch, a loop or a nested `tf.function`"


class _NeedsWholeBatch(Replan):
    """The step pads where the replicas cannot communicate."""

    def revise(self, plan: StepPlan) -> StepPlan:
        verdict = plan.verdict.on_whole_batch(f"it {_NESTED}", remedy=f"For speed, {FIX_LENGTH}.")
        return dataclasses.replace(plan, verdict=verdict)


def intercepting() -> contextlib.AbstractContextManager[None]:
    """Returns a context for a replica's code in the current graph."""
    graph = tf.compat.v1.get_default_graph()

    def to_tensor(_: str, original: Callable[..., tf.Tensor], arguments: dict[str, Any]) -> tf.Tensor:
        own, replica = original(**arguments), replica_state.current_replica()
        if _is_fixed(arguments) or replica is None or not _has_peers(replica):
            return own
        if not replica.strategy.match_single_device:
            differences.note("each replica pads to its own longest example", batch_statistics.MATCH)
            return own
        if tf.compat.v1.get_default_graph() is not graph:
            if replica.capture is not None:
                raise _NeedsWholeBatch
            raise ValueError(
                f"The function passed to `strategy.run` {_NESTED}, so each replica would get another length than one "
                f"device. Call it outside of these, or {FIX_LENGTH}."
            )
        sizes = tf.shape(own, tf.int64)
        longest = tf.reduce_max(replica_collectives.rows_of_all(replica, sizes[None, 1:]), 0)
        return original(**arguments | {"shape": tf.concat([sizes[:1], longest], 0)})

    return compat.intercepting_operations(("ragged_tensor_to_tensor",), to_tensor)


def noticing(found: Callable[[], None]) -> contextlib.AbstractContextManager[None]:
    """Returns a context that calls a function whenever its code pads to the longest example."""

    def to_tensor(_: str, original: Callable[..., tf.Tensor], arguments: dict[str, Any]) -> tf.Tensor:
        if not _is_fixed(arguments):
            found()
        return original(**arguments)

    return compat.intercepting_operations(("ragged_tensor_to_tensor",), to_tensor)


def _is_fixed(arguments: dict[str, Any]) -> bool:
    shape = tf.get_static_value(tf.convert_to_tensor(arguments["shape"]))
    return shape is not None and shape.ndim == 1 and bool((shape[1:] >= 0).all())


def is_padded_by(model: keras.Model) -> bool:
    """Returns whether one of Keras' layers in a model pads to the longest example."""
    layers = (one for one in compat.layers_of(model) if isinstance(one, keras.layers.TextVectorization))
    configs = (keras.layers.TextVectorization.get_config(layer) for layer in layers)
    return any(
        c["output_mode"] == "int" and not (c["output_sequence_length"] or c["ragged"]) for c in configs
    )


def _has_peers(replica: ReplicaState) -> bool:
    is_whole = replica.has_whole_batch or replica.recording.is_whole
    return is_synchronous(replica.strategy) and replica.is_part and not is_whole
