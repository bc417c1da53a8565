"""Computes one stage on one micro-batch, which losses, metrics and seeds treat as a replica of its own."""

from __future__ import annotations

import contextlib
import dataclasses
from collections.abc import Hashable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple, NoReturn

import keras
import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.step import packing, replica_state, weighting
from tfdist_ext._src.step.analysis import call_sites
from tfdist_ext._src.step.analysis.verdict import Kind, Verdict
from tfdist_ext._src.step.contribution import Contribution, Update
from tfdist_ext._src.step.inputs import batches
from tfdist_ext._src.step.inputs.shares import Shares
from tfdist_ext._src.step.keras.draws import parts
from tfdist_ext._src.synchronous.pipeline import support
from tfdist_ext._src.synchronous.pipeline.model import PipelineModel, call_stage, num_stages_of
from tfdist_ext._src.synchronous.steps import step_batches
from tfdist_ext._src.synchronous.steps.replica_capture import ReplicaCapture

MICRO_BATCHES_PER_STAGE = 4


class Sums(NamedTuple):
    """What is summed over micro-batches.

    Attributes:
        loss: The part of the global batch's loss.
        counts: float64 vector, the denominator of each loss that has a mask or is divided by sample weights.
        updates: For each assigned variable, see `packing.summable_updates`.
    """

    loss: tf.Tensor
    counts: tf.Tensor
    updates: list[tf.Tensor]


class Computed(NamedTuple):
    """A forward pass of one stage.

    Attributes:
        outputs: The outputs of its last block.
        sums: Its contribution to the step.
        divisors: What stood in for the global sums of `sums.counts`.
        assigned: The variable and rule of each of `sums.updates`.
        num_losses: The number of terms in `sums.loss`.
        sites: The calls that the model has made up to the end of the stage; see `CallSites.counts`.
    """

    outputs: Any
    sums: Sums
    divisors: tf.Tensor
    assigned: Sequence[Update]
    num_losses: int
    sites: Mapping[Hashable, int]


class MicroBatches:
    """The batch of one copy of the model, divided into non-empty micro-batches.

    Args:
        model: The model.
        method: The name of the Keras step.
        verdict: How the results of micro-batches combine.
        batch: The batch.
        rows: int64 vector, the number of examples of each copy.

    Attributes:
        limit: The number of micro-batches of a full batch.
        count: int32 scalar, that of this batch.
    """

    def __init__(self, model: PipelineModel, method: str, verdict: Verdict, batch: Any, rows: tf.Tensor):
        self.model, self.verdict, self._batch, self._rows = model, verdict, batch, rows
        self.trains, self.predicts = method == "train_step", method == "predict_step"
        self.num_stages = num_stages_of(model)
        self.limit = model.num_micro_batches or MICRO_BATCHES_PER_STAGE * self.num_stages
        self.num_rows = batches.common_num_rows(
            batch, "Pipeline parallelism splits all of them into micro-batches."
        )
        self.count = tf.cast(tf.minimum(self.num_rows, self.limit), tf.int32)
        self._copy = model.distribute_strategy.extended.worker_index
        known = next(leaf for leaf in tf.nest.flatten(batch) if leaf is not None).shape[0]
        self._size = known // self.limit if known and known % self.limit == 0 else None
        if verdict.needs_static_shapes and self._size is None:
            remedy = "Use `keras.ops.shape`, or batch with `drop_remainder=True` and a multiple of the micro-batches."
            support.reject(model, "a layer needs a static batch size", remedy)

    def compute(
        self, stage: int, index: tf.Tensor, inputs: Any, divisors: tf.Tensor, sites: Mapping[Hashable, int]
    ) -> Computed:
        """Runs the forward pass of a stage, and on the last one the loss and the metrics.

        Args:
            stage: The stage.
            index: int32 scalar, the micro-batch.
            inputs: The outputs of the previous stage.
            divisors: See `Computed`; zeros are replaced by estimates from this micro-batch.
            sites: Those of the previous stage.
        """
        model, batch = self.model, batches.slice_rows(self._batch, *self._bounds(index))
        if stage == 0:
            inputs = keras.utils.unpack_x_y_sample_weight(batch)[0]
        with self.as_replica(index, divisors) as replica:
            others = replica.round
            with (
                compat.replaced(tf.distribute.get_replica_context(), all_reduce=others.reject),
                call_sites.following(dataclasses.replace(self.verdict, counts={})) as calls,
            ):
                calls.counts.update(sites)
                outputs = call_stage(model, stage, inputs, self.trains)
                losses = [] if self.predicts else support.added_losses(model)
                if stage == self.num_stages - 1 and not self.predicts:
                    losses += support.score(model, batch, outputs)
        loss = support.total(losses)
        if self.verdict.kind_of_log(0) is not Kind.SUM:
            loss = weighting.times(loss, replica.share)
        is_first = step_batches.is_first_with_rows(self._rows, self._copy) & tf.equal(index, 0)
        contribution = Contribution.of(replica)
        updates = packing.summable_updates(replica, contribution, is_first)
        counts, divisors = (tf.convert_to_tensor(x, tf.float64) for x in (others.counts, others.divisors))
        return Computed(
            outputs, Sums(loss, counts, updates), divisors, contribution.updates, len(losses), calls.counts
        )

    @contextlib.contextmanager
    def as_replica(
        self, index: tf.Tensor, divisors: tf.Tensor | None = None
    ) -> Iterator[replica_state.ReplicaState]:
        """Gives layers the random numbers of a micro-batch and losses their divisors, and captures assignments."""
        start, size = (tf.cast(bound, tf.int64) for bound in self._bounds(index))
        span = parts.Span(size, tf.reduce_sum(self._rows[: self._copy]) + start, tf.reduce_sum(self._rows))
        share = size / self.num_rows * (self._rows[self._copy] / tf.reduce_sum(self._rows))
        place = _MicroBatchState(
            self.model.distribute_strategy,
            self._copy,
            num_replicas=2,  # Any number above 1: parts are weighted by `share`.
            share=share,
            num_rows=size,
            rows=self._rows,
            round=None if divisors is None else _OtherMicroBatches(self.model, divisors, share),
            verdict=self.verdict,
            stream_index=tf.cast(self._copy * self.limit + index, tf.int64),
        )
        with (
            parts.PartDraws(self.verdict.draws, span).intercepting(),
            ReplicaCapture().recording(place) as replica,
            compat.tracing_inner_functions_anew(),
        ):
            yield replica

    def _bounds(self, index: tf.Tensor) -> tuple[tf.Tensor, tf.Tensor | int]:
        counts = batches.rows_by_shares(self.num_rows, Shares.even(self.limit))
        return tf.gather(tf.cumsum(counts, exclusive=True), index), self._size or tf.gather(counts, index)


class _MicroBatchState(replica_state.ReplicaState):
    @property
    def num_believed(self) -> int:
        return self.strategy.num_replicas_in_sync


class _OtherMicroBatches:
    """Answers what a loss asks about the rest of the global batch; see `ReplicaState.round`."""

    def __init__(self, model: PipelineModel, given: tf.Tensor, share: tf.Tensor):
        self._model, self._given, self._share = model, given, share
        self.counts: list[tf.Tensor] = []
        self.divisors: list[tf.Tensor] = []

    def total_of_all(self, denominator: tf.Tensor) -> tf.Tensor:
        given, count = self._given[len(self.counts)], tf.cast(denominator, tf.float64)
        divisor = tf.cast(tf.where(given != 0, given, count / self._share), denominator.dtype)
        self.counts.append(count)
        self.divisors.append(tf.cast(divisor, tf.float64))
        return divisor

    def reject(self, *args: object, **kwargs: object) -> NoReturn:
        support.reject(self._model, support.COUPLED)

    rows_of_all = note_shared = reject
