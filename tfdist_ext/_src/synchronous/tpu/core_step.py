"""Traces a step for one core of a replicated program."""

from __future__ import annotations

import contextlib
import dataclasses
from typing import Any

import keras
import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.step import packing
from tfdist_ext._src.step.analysis.verdict import Verdict
from tfdist_ext._src.step.contribution import Contribution
from tfdist_ext._src.step.cores import Cores
from tfdist_ext._src.step.keras import adjustments, batch_statistics, gathered_calls
from tfdist_ext._src.step.keras.draws import parts
from tfdist_ext._src.step.padding import Padding
from tfdist_ext._src.step.plan import Replan
from tfdist_ext._src.step.replica_state import ReplicaState
from tfdist_ext._src.synchronous.tpu import masking
from tfdist_ext._src.synchronous.tpu.core_capture import CoreCapture


@dataclasses.dataclass(frozen=True)
class Division:
    """How batches are divided among the cores.

    Attributes:
        size: The size of the global batch; with padding, the largest one.
        count: The number of parts. If it is 1, every core computes the whole batch.
        is_padded: Whether smaller batches are padded.
    """

    size: int
    count: int
    is_padded: bool = False

    @property
    def rows_per_part(self) -> int:
        """The static number of rows of a core."""
        return -(-self.size // self.count)

    @property
    def is_whole(self) -> bool:
        """Whether the step runs on the batch as it is."""
        return self.count == 1 and not self.is_padded


def run(
    model: keras.Model, method: str, verdict: Verdict, division: Division, data: Any, size: tf.Tensor
) -> Any:
    """Traces a step in the replica context of a TPU.

    Args:
        model: The model.
        method: The name of its step.
        verdict: The verdict on that step.
        division: How the batch has been divided.
        data: This core's part.
        size: Scalar int32, the number of examples in the global batch.

    Returns:
        The logs of the global batch, or this core's predictions.

    Raises:
        Replan: The verdict does not fit the step.
        Unmaskable: The step cannot run on padded batches.
    """
    strategy, metrics = model.distribute_strategy, model.metrics
    cores = Cores(tf.distribute.get_replica_context().replica_id_in_sync_group, strategy.num_replicas_in_sync)
    place = _place(strategy, cores, verdict, division, size)
    own, total = (tf.constant(number, tf.int64) for number in (division.rows_per_part, division.size))
    capture, predicts = CoreCapture(cores, trains=method == "train_step"), method == "predict_step"
    capture.join(() if predicts else model.metrics_variables)
    with contextlib.ExitStack() as stack:
        # The context of a TPU has an `all_gather` of its own, which does not know of shares.
        stack.enter_context(compat.ReplicaContext(strategy, 0 if division.is_whole else cores.index))
        stack.enter_context(adjustments.watching_results(metrics))
        stack.enter_context(gathered_calls.intercepting(model, verdict))
        stack.enter_context(masking.of_metrics(model, place.padding))
        stack.enter_context(batch_statistics.intercepting())
        stack.enter_context(
            parts.PartDraws(verdict.draws, parts.Span(own, place.index * own, total)).intercepting()
        )
        # A trace from elsewhere would use the variables of one core.
        stack.enter_context(compat.tracing_inner_functions_anew())
        replica, result = capture.run(place, lambda: compat.inlined(getattr(model, method))(data))
    if len(model.metrics) != len(metrics):
        raise Replan("The results of metrics that the step has created were not watched.")
    if predicts and not capture.assigned:
        capture.commit(())
        return result
    contribution = Contribution.of(replica, None if predicts else result)
    values, packed = packing.pack(replica, contribution, cores.index == 0, tf.zeros([], tf.int64))
    _, updates, logged, counts = packed.divide(cores.sums(values))
    new_values = packing.new_values(packed.updates, updates, counts[0])
    logs = packed.logs.resolve(logged, new_values)
    capture.commit(new_values)
    return result if predicts else logs


def _place(
    strategy: tf.distribute.Strategy, cores: Cores, verdict: Verdict, division: Division, size: tf.Tensor
) -> ReplicaState:
    own, padding, index = division.rows_per_part, None, tf.cast(cores.index, tf.int64)
    if division.is_padded:
        rows = tf.clip_by_value(size - own * tf.range(cores.count), 0, own)
        num_rows = tf.clip_by_value(size - own * cores.index, 0, own)
        padding, share = Padding(own, num_rows), tf.cast(num_rows, tf.float32) / tf.cast(size, tf.float32)
    else:
        rows = tf.constant([own * (core < division.count) for core in range(cores.count)])
        num_rows, share = tf.constant(own), tf.constant(1 / division.count)
    return ReplicaState(
        strategy,
        0 if division.is_whole else index,
        cores.count,
        share=share,
        num_rows=tf.cast(num_rows, tf.int64),
        rows=tf.cast(rows, tf.int64),
        has_rows=cores.index == 0 if division.is_whole and cores.count > 1 else None,
        has_whole_batch=division.is_whole,
        verdict=verdict,
        static_rows=(own, division.size),
        cores=cores,
        padding=padding,
    )
