"""Chooses the program for each batch of a Keras loop."""

from __future__ import annotations

import dataclasses
from collections.abc import Hashable, Iterator, Sequence
from typing import Any

import keras
import tensorflow as tf
from absl import logging

from tfdist_ext._src.step.analysis.verdict import Verdict
from tfdist_ext._src.step.check import check
from tfdist_ext._src.step.keras import analyzed_steps, building, difference_causes, differences
from tfdist_ext._src.step.loop import loop as loops
from tfdist_ext._src.step.padding import Unmaskable
from tfdist_ext._src.step.plan import StepPlan, settle
from tfdist_ext._src.synchronous.tpu import failures, masking
from tfdist_ext._src.synchronous.tpu.core_step import Division
from tfdist_ext._src.synchronous.tpu.host_batches import Batch, HostInput
from tfdist_ext._src.synchronous.tpu.program import Program

_MANY_PROGRAMS = 8
# Instead of another compilation, batches are padded to up to this multiple of their size.
_MAX_PADDING = 4


@dataclasses.dataclass
class _Plan:
    """How batches of one kind run."""

    verdict: Verdict
    is_maskable: bool
    programs: dict[tuple[Division, Hashable], Program] = dataclasses.field(default_factory=dict)


class Programs:
    """The programs of one step of a model.

    Args:
        model: The model.
        method: The name of the step.
    """

    def __init__(self, model: keras.Model, method: str):
        self._model, self._method, self._strategy = model, method, model.distribute_strategy
        self._name = f"`{method}` of model `{model.name}`"
        self._plans: dict[Hashable, _Plan] = {}
        self._check: check.Outcome | None = None

    def run_steps(self, iterator: Iterator[Any]) -> Any:
        """Runs the steps of one execution, and returns the latest logs."""
        remaining, logs, batch = self._model.steps_per_execution, None, None
        is_in_graph = remaining > 1 and isinstance(
            iterator, (tf.data.Iterator, tf.distribute.DistributedIterator)
        )
        while remaining:
            try:
                batch = batch or Batch.of(next(iterator))
            except StopIteration:
                if remaining == self._model.steps_per_execution:
                    raise
                break
            program = self._program_for(batch)
            if is_in_graph:
                logs, count, batch = program.run_several(batch, iterator, remaining)
            else:
                logs, count, batch = program.run(batch), 1, None
            remaining -= count
        return logs

    def predict(self, data: Sequence[Any]) -> Any:
        """Returns the predictions for some batches."""
        batches = map(Batch.of, data)
        outputs = [self._program_for(batch).run(batch) for batch in batches]
        if len(outputs) == 1:
            return outputs[0]
        return keras.tree.map_structure(lambda *parts: tf.concat(parts, 0), *outputs)

    def _program_for(self, batch: Batch) -> Program:
        kind = batch.kind
        if kind not in self._plans:
            self._plans[kind] = self._analyze(batch)
        plan = self._plans[kind]
        capacity = self._capacity(plan, kind, batch.size or 0)
        program = plan.programs.get(_key(batch, self._division(plan, batch, capacity)))
        return program or self._trace(plan, batch, capacity)

    def _capacity(self, plan: _Plan, kind: Hashable, size: int) -> int:
        """Returns the size of the regular batches: the largest of this loop, or one that has been compiled."""
        loop = loops.current()
        host = (loop and loop.find(HostInput)) or HostInput()
        if size > host.capacities.get(kind, -1):
            # The random numbers of a `fit` depend on its capacity, and must not depend on earlier calls.
            compiled = (
                [] if loop and loop.kind == "fit" else [one.size for one, _ in plan.programs if one.is_padded]
            )
            fitting = (one for one in compiled if size <= one <= _MAX_PADDING * size)
            host.capacities[kind] = min(fitting, default=max(size, host.resumed_size))
        return host.capacities[kind]

    def _division(self, plan: _Plan, batch: Batch, capacity: int) -> Division:
        size, count = batch.size, self._strategy.num_replicas_in_sync
        if not size or plan.verdict.needs_whole_batch:
            return Division(size or 1, 1)
        if plan.is_maskable:
            return Division(capacity, count, is_padded=True)
        return Division(size, 1 if size % count else count)

    def _analyze(self, batch: Batch) -> _Plan:
        model, method, specs = self._model, self._method, batch.specs
        if method == "predict_step":
            try:
                building.build_layers(model, self._strategy, specs)
            except Exception:
                failures.check_host_input(model, method, specs)
                raise
        elif method == "train_step":
            failures.check_tables(model)
        failures.check_host_input(model, method, specs)
        failures.check_doubles(model, method, batch.structure)
        verdict = analyzed_steps.verdict_of(self._strategy, model, method, specs, batch_size=batch.size or 1)
        if verdict.writes_variables:
            failures.check_variables(model, method, specs)
        is_maskable = masking.is_possible(model, method, verdict)
        if check.applies_to(model, method) and (is_maskable or self._strategy.num_replicas_in_sync > 1):
            if self._check is None:
                self._check = check.run(model, method, verdict, lambda: batch.packed(batch.tensors))
                if self._check.skipped:
                    check.report_skipped(model, method, verdict, self._check.skipped)
            if self._check.difference and not verdict.needs_whole_batch:
                verdict = check.after_difference(verdict, self._check.difference, is_static=True)
        return _Plan(verdict, is_maskable)

    def _trace(self, plan: _Plan, batch: Batch, capacity: int) -> Program:
        def trace(step: StepPlan) -> Program:
            plan.verdict = verdict = step.verdict
            division = self._division(plan, batch, capacity)
            if division.is_whole and not verdict.needs_whole_batch:
                verdict = verdict.on_whole_batch("the cores cannot get equal parts")
            try:
                return Program(self._model, self._method, verdict, division, batch)
            except Unmaskable:
                plan.is_maskable = False
                return trace(step)

        _, program = settle(StepPlan(self._name, plan.verdict), trace)
        failures.check_shapes(self._model, self._method, program.operations)
        if self._method == "train_step":
            failures.check_tables(self._model, program.operations)
        division = self._division(plan, batch, capacity)
        plan.programs[_key(batch, division)] = program
        difference_causes.note_random_operations(op.type for op in program.operations)
        self._report(plan.verdict, division, capacity)
        return program

    def _report(self, verdict: Verdict, division: Division, capacity: int) -> None:
        count = self._strategy.num_replicas_in_sync
        if count > 1:
            analyzed_steps.report(self._model, self._method, verdict, count)
        if count > 1 and division.is_whole and division.size == capacity and not verdict.needs_whole_batch:
            logging.warning(
                "%s cannot run on padded batches, and %d examples do not divide among %d cores. Results are exact, "
                "but every core computes the whole batch. For speed, use a batch size that is a multiple of %d.",
                *(self._name, capacity, count, count),
            )
        if sum(len(plan.programs) for plan in self._plans.values()) == _MANY_PROGRAMS:
            logging.warning(
                "%s has been compiled for %d shapes of batches, and each new shape takes another compilation. For "
                "speed, pad the examples to one shape, or to a few, and use one batch size.",
                *(self._name, _MANY_PROGRAMS),
            )
        differences.report()


def _key(batch: Batch, division: Division) -> tuple[Division, Hashable]:
    return division, None if division.is_padded else tuple(tensor.shape for tensor in batch.tensors)
