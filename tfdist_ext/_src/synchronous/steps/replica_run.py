"""Captures a step on each local replica, including those that have no examples."""

from __future__ import annotations

import contextlib
import dataclasses
from collections.abc import Callable
from typing import Any

import keras
import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.collectives.device_sums import Value
from tfdist_ext._src.data.replicas import replica_values
from tfdist_ext._src.step import packing
from tfdist_ext._src.step.contribution import Contribution
from tfdist_ext._src.step.inputs import batches
from tfdist_ext._src.step.keras import (
    adjustments,
    batch_statistics,
    gathered_calls,
    own_generators,
    python_state,
    split_calls,
)
from tfdist_ext._src.step.keras.draws import parts, stateful
from tfdist_ext._src.step.plan import Replan, StepPlan
from tfdist_ext._src.step.replica_state import ReplicaState
from tfdist_ext._src.synchronous import features
from tfdist_ext._src.synchronous.gradients.path import GradientPath
from tfdist_ext._src.synchronous.steps import stand_ins, step_batches, xla
from tfdist_ext._src.synchronous.steps.replica_capture import ReplicaCapture
from tfdist_ext._src.synchronous.steps.step_batches import ReplicaBatches


class ReplicaRun:
    """One trace of a step under a plan. Creating it runs the step, and may raise a `Replan`.

    Args:
        model: The model.
        step: Takes a batch, and returns the logs and the per-example outputs.
        optimizer: The compiled optimizer if the step trains, else None.
        plan: The plan.
        batch: The batch.
        streams: For its stateful random operations.

    Attributes:
        plan: The plan.
        path: Finishes the sums that the replicas have started.
        contribution: That of the last local replica.
        packing: The meaning of those sums.
        values: What `path` takes to finish them.
        structure: That of the outputs.
        outputs: For each of its leaves, the rows of each local replica.
    """

    contribution: Contribution
    packing: packing.Packing
    structure: Any

    def __init__(
        self,
        model: keras.Model,
        step: Callable[[Any], tuple[Any, Any]],
        optimizer: keras.Optimizer | None,
        plan: StepPlan,
        batch: ReplicaBatches,
        streams: stateful.StepStreams,
    ):
        self._model, self._step, self._optimizer, self.plan, self.batch = model, step, optimizer, plan, batch
        self._strategy = strategy = model.distribute_strategy
        self._streams = streams
        self._digest = replica_values.digest_of(batch.data)
        self._metrics = model.metrics
        self._output_specs: list[tf.TypeSpec] = []
        self.path = GradientPath(strategy.extended, optimizer)
        is_single = len(strategy.extended.worker_devices) == 1
        is_repeated = plan.verdict.needs_whole_batch and not is_single
        with (
            adjustments.watching_results(self._metrics),
            gathered_calls.intercepting(model, plan.verdict),
            split_calls.intercepting(model, plan.verdict),
            parts.without_eager_traces(plan.verdict.draws),
            python_state.drawing_once() if is_repeated else contextlib.nullcontext(),
        ):
            on_replica = self._on_repeating_replica if is_repeated else self._on_replica
            results = strategy.extended.call_for_each_replica(on_replica, args=(batch.data,))
        if self._has_new_metrics:
            raise Replan("The results of metrics that the step has created were not watched.")
        results = [[value] if is_single else list(value.values) for value in results]
        self.outputs, self.values = results[: len(self._output_specs)], results[len(self._output_specs) :]

    @property
    def _has_new_metrics(self) -> bool:
        return len(self._model.metrics) != len(self._metrics)

    def _on_repeating_replica(self, data: Any) -> list[Any]:
        """Like `_on_replica`, but only the first one advances the model's own generators."""
        states = own_generators.States(self._model)
        results = self._on_replica(data)
        if compat.local_replica(tf.distribute.get_replica_context()):
            states.restore()
        return results

    def _on_replica(self, data: Any) -> list[Any]:
        """Returns the replica's outputs, followed by its values to sum."""
        verdict = self.plan.verdict
        place = self._strategy.state_of_this_replica(self.batch.rows)
        own = batches.static_num_rows(tf.nest.map_structure(tf.type_spec_from_value, data))
        place = dataclasses.replace(
            place,
            verdict=verdict,
            has_whole_batch=verdict.needs_whole_batch,
            static_rows=(own, self.batch.size) if self.batch.size else None,
        )
        is_first, has_rows = step_batches.is_first_with_rows(self.batch.rows, place.index), place.has_rows
        # Outside of the branches below, this shares its kernels with the rest of the step.
        span = parts.Span.among(self.batch.rows, place.index, replica_values.is_read_apart(self.batch.data))
        is_filled = bool(verdict.needs_whole_batch or verdict.split)
        if not is_filled and self._matches_statistics:
            data, is_filled = stand_ins.rows_or_stand_in(self._model, place, data, is_first), True
        if not self.batch.may_be_empty:
            return self._compute(dataclasses.replace(place, has_rows=None), span, data, is_first)
        always_runs = self.plan.communicates or tf.executing_eagerly()
        if verdict.writes_tables:
            local = compat.local_replica(tf.distribute.get_replica_context())
            always_runs = step_batches.updates_tables(local, always_runs)
        if always_runs:
            data = data if is_filled else step_batches.rows_or_zeros(has_rows, data)
            results, num_outputs = self._compute(place, span, data, is_first), len(self._output_specs)
            return [
                *(output[: tf.where(has_rows, tf.int32.max, 0)] for output in results[:num_outputs]),
                *place.mask_sparse(results[num_outputs:]),
            ]

        def with_rows() -> list[Any]:
            return self._compute(
                dataclasses.replace(place, has_rows=None, guarded=True), span, data, is_first
            )

        def without_rows() -> list[Any]:
            outputs = map(batches.empty_batch, self._output_specs)
            return [*outputs, *self._start(self.packing.zeros(place.num_rows))]

        named = step_batches.in_this_name_scope(with_rows)
        return step_batches.listed(tf.cond(self.path.in_order(has_rows), named, without_rows))

    @property
    def _matches_statistics(self) -> bool:
        is_matched = self._strategy.match_single_device and self._optimizer is not None
        runs_everywhere = self.plan.communicates or tf.executing_eagerly()
        return is_matched and runs_everywhere and batch_statistics.has_local_statistics(self._model)

    def _compute(self, place: ReplicaState, span: parts.Span, data: Any, is_first: tf.Tensor) -> list[Any]:
        if self.plan.communicates:
            results = xla.clustered(self._model, lambda: self._capture(place, span, data, is_first))
        else:  # A compiled function cannot communicate either.
            place = dataclasses.replace(place, guarded=place.guarded or xla.is_requested(self._model))
            results = xla.compiled(self._model, lambda: self._capture(place, span, data, is_first))
        return [*results[: len(self._output_specs)], *self._start(results[len(self._output_specs) :])]

    def _capture(self, place: ReplicaState, span: parts.Span, data: Any, is_first: tf.Tensor) -> list[Any]:
        def step() -> tuple[Any, Any]:
            # A trace from elsewhere would use the variables themselves, and not what the step has assigned.
            is_traced_anew = place.verdict.is_analyzed and not tf.executing_eagerly()
            with (
                features.on_replica(self._strategy.extended.features),
                compat.tracing_inner_functions_anew() if is_traced_anew else contextlib.nullcontext(),
            ):
                return self._step(data)

        shared = self._model if len(self._strategy.extended.worker_devices) > 1 else None
        capture = ReplicaCapture(
            self._optimizer, self._model.trainable_variables, self.plan.applies_in_place, shared
        )
        streams = stateful.Streams(self._streams, data, lambda: span.total)
        with parts.PartDraws(place.verdict.draws, span, streams).intercepting():
            replica, (logs, self.structure) = capture.run(place, step)
        outputs = [
            leaf if isinstance(leaf, tf.RaggedTensor) else tf.convert_to_tensor(leaf)
            for leaf in tf.nest.flatten(self.structure)
        ]
        self._output_specs = list(map(tf.type_spec_from_value, outputs))
        self.contribution = Contribution.of(replica, logs)
        values, self.packing = packing.pack(replica, self.contribution, is_first, self._digest)
        return [*outputs, *values]

    def _start(self, values: list[Value]) -> list[Value]:
        # An abandoned trace stays in the graph, and must not send anything.
        return values if self._has_new_metrics else self.path.start(self.packing.variables, values)
