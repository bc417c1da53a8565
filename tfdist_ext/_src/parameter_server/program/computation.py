"""What runs on a worker to make a push?

One traced function, which reads variables from the ps; where pushes of a round depend on each other, two of them.
"""

from __future__ import annotations

import dataclasses
import functools
from typing import Any

import keras
import tensorflow as tf
from absl import logging

from tfdist_ext._src.base import compat
from tfdist_ext._src.parameter_server import policy_choice
from tfdist_ext._src.parameter_server.data import selection
from tfdist_ext._src.parameter_server.program import (
    deferred_updates,
    occurrences,
    round_exchange,
    state_flow,
    undivided,
    whole_rounds,
    worker_draws,
)
from tfdist_ext._src.parameter_server.program.batch_program import BatchProgram, Read
from tfdist_ext._src.parameter_server.program.layout import PushLayout
from tfdist_ext._src.parameter_server.program.logs import TimedCompute
from tfdist_ext._src.parameter_server.program.lost_gradients import check_none_lost
from tfdist_ext._src.parameter_server.program.packing import on_their_ps
from tfdist_ext._src.parameter_server.program.pulled import Pulled, PullPlan
from tfdist_ext._src.parameter_server.program.replay import Staleness
from tfdist_ext._src.parameter_server.program.round_spans import RoundSpans
from tfdist_ext._src.parameter_server.program.worker_capture import WorkerCapture
from tfdist_ext._src.parameter_server.program.worker_device import StepOperations, Target
from tfdist_ext._src.parameter_server.update_policies.policies import BoundedStaleness
from tfdist_ext._src.step import overwritten, reach
from tfdist_ext._src.step.analysis.verdict import Verdict
from tfdist_ext._src.step.contribution import Contribution
from tfdist_ext._src.step.inputs import batches
from tfdist_ext._src.step.keras import adjustments, analyzed_steps, gathered_calls, pushed_losses
from tfdist_ext._src.step.plan import StepPlan, settle
from tfdist_ext._src.step.replica_state import ReplicaState
from tfdist_ext._src.step.rules import Rule


@dataclasses.dataclass
class _Run:
    """What one run of the step left behind, while it is traced."""

    replica: ReplicaState
    contribution: Contribution
    rows: Any
    backups: list
    times: TimedCompute
    deferred: list[deferred_updates.DeferredUpdate]
    operations: StepOperations

    def finish(self, outputs: list[tf.Tensor]) -> list[tf.Tensor]:
        """See `StepOperations.finish`."""
        return self.operations.finish(outputs, self.replica.pulled.varying, self.replica.capture.asks_for_xla)


@dataclasses.dataclass(frozen=True)
class Traced:
    """What tracing has found out about a step: all that comes after compute is made by it.

    Attributes:
        layout: What the tensors of a push mean.
        pulled: Which variables the step read.
        num_counts: How many of the first outputs report times and pulled bytes by their shapes.
        num_buckets: How many outputs after these are the push; the rest is for the ps.
        uses_stream_index: Whether the step draws random numbers.
        applications: How gradients were applied.
        fixed_share: The share of each push in its step, where losses are sums; else None.
        merging: "mean" or "sum", how gradients of pushes on one version make one; None where they do not.
        needs_others: Why a push depends on the other ones of its step, as the begin of a sentence; or None.
        other_metrics: Names of metrics that are no mean and no sum over the rows of a batch.
        function: What was traced.
        deferred: Assignments that follow the application of gradients.
    """

    layout: PushLayout
    pulled: Pulled
    num_counts: int
    num_buckets: int
    uses_stream_index: bool
    applications: list
    fixed_share: float | None = None
    merging: str | None = None
    needs_others: str | None = None
    other_metrics: list[str] = dataclasses.field(default_factory=list)
    function: Any = None
    deferred: list[deferred_updates.DeferredUpdate] = dataclasses.field(default_factory=list)

    def after(self, before: Traced | None) -> Traced:
        """Returns it for a step that was traced before: what was made by that trace stays of use."""
        if before is None:
            return self
        uses = self.uses_stream_index or before.uses_stream_index
        return dataclasses.replace(self, layout=before.layout, pulled=before.pulled, uses_stream_index=uses)


class WorkerComputation(BatchProgram):
    """The functions of one step that run on workers, for training or for evaluation.

    Args:
        strategy: `ParameterServerStrategy`.
        step: Function of a batch that returns logs: `model.train_step`, `model.test_step` or a user's own.
        batch_spec: Structure of specs of one batch.
        variables: Keras variables that `step` may read; small ones are pulled packed.
        metrics: Keras metrics whose results may be among the logs.
        trains: Whether `step` applies gradients.
        sends_at_once: True when compute itself sends the push, because it will be admitted in any case.
        caches: True when workers compute on variables that they fetched before.
        compensation: `DelayCompensation`, or None.
        round_size: Pushes of a step.
        merges: Whether pushes of one base version may be applied as one.
        verdict: `verdict.Verdict` on a step of the user's own whose batches make a round or are merged, or None.
        argument_specs: Specs of what `step` takes besides the batch.
        whole: Large variables of which workers keep copies too, where they cache: those that the step reads as a whole.
        model: The model whose `train_step` this is, or None.
        target: Where and how workers run the step. By default, as `model` is compiled.
        may_be_stale: Whether a batch may be computed before the assignments of an earlier one are applied.
        spans: The positions of the batches in a round of a Keras step that may draw random numbers, else None.
        policy: The update policy that it is for, if it trains. If that divides batches, its input is a part of a batch.

    Attributes:
        traced: `Traced`, once compute is.
        halves: `round_exchange.Halves`, once it is, where pushes of a round depend on each other.
    """

    def __init__(
        self, strategy, step, batch_spec, variables, metrics=(), *, trains, sends_at_once=False, caches=False,
        compensation=None, round_size=1, merges=False, verdict=None, argument_specs=(), whole=(), model=None,
        target: Target | None = None, may_be_stale: bool = False, spans: RoundSpans | None = None,
        policy: Any = None,
    ):  # fmt: skip
        self.policy = policy
        self.divides_batch = policy_choice.divides_batch(policy)
        super().__init__(
            selection.part_spec(batch_spec) if self.divides_batch else batch_spec, selects=trains
        )
        self._static_size = batches.static_num_rows(batch_spec)
        self._step_spec = self._spec[0] if self.divides_batch else batch_spec
        self._strategy, self._step, self._metrics = strategy, step, list(metrics)
        self._trains, self._model, self.spans = trains, model, spans
        self._target = target or Target.of(strategy, model)
        if compat.asks_for_xla(step):
            self._target = self._target.with_xla()
        self.sends_at_once, self._caches = sends_at_once, caches
        self._compensation, self._may_be_stale = compensation, may_be_stale
        self._round_size, self._merges = round_size, merges
        # Where pushes are merged it says what their losses are and which variables are sums, and nothing else.
        self._verdict = Verdict() if merges or verdict is None else verdict
        if merges and verdict is not None:
            self._verdict.updates.update(
                {key: rule for key, rule in verdict.updates.items() if rule == "sum"}
            )
        self._merged_verdict: Any = verdict if merges else None
        self.traced: Any = None
        self.halves: Any = None
        self.plan = PullPlan(variables, strategy.transfer_dtype, whole)
        self.fetch: Any = None
        if caches:
            self.fetch = tf.function(self._fetch, autograph=False).get_concrete_function()
        copies = self.fetch.outputs[: len(self.plan.packing.groups)] if caches else []
        self.cached_specs = [tf.TensorSpec(copy.shape, copy.dtype) for copy in copies]
        self._stream_index_spec = tf.TensorSpec([], tf.int64)
        self._argument_specs = list(argument_specs)

    @classmethod
    def of_function(cls, strategy, step, batch_spec, **options) -> Any:
        """Returns what runs a custom loop's step, whose variables are found by tracing it once."""
        scout = cls(
            strategy, step, batch_spec, (), trains=True, argument_specs=options.get("argument_specs", ()),
            policy=options.get("policy"),
        )  # fmt: skip
        scout.trace(fed_by_chief=False)
        if corrected := state_flow.corrected_in_place(scout.traced.function.graph):
            logging.warning(
                "This step adds to %s a change that depends on the value it has read, so concurrent steps can "
                "overshoot. Use `assign` with the new value, or a `keras.Variable` under the update policy.",
                ", ".join(corrected),
            )
        pulled = scout.traced.pulled
        found = [*pulled.large_read, *pulled.touched]
        keeps_copies = options.get("caches") or options.get("compensation") is not None
        whole = pulled.large_read if keeps_copies else ()
        return cls(strategy, step, batch_spec, found, trains=True, whole=whole, **options)

    def _fetch(self):
        """Returns copies of the variables on the worker, and where delays are compensated those that stay on the ps."""
        on_ps = self.plan.read_on_ps()
        return [tf.identity(bucket) for bucket in on_ps] + (on_ps if self._compensation is not None else [])

    # --- compute: on a worker ------------------------------------------------------------------------------------
    def _trace(self, read: Read, source_spec: Any) -> Any:
        """Returns `(source, cached, stream_index, arguments) -> [rows, *buckets]`, or the first of its halves."""
        if self.halves is None:
            function = self._traced(lambda source, *rest: self._compute(read(source), *rest), source_spec)
        if self.halves is not None:
            function = self.halves.trace(fed_by_chief=source_spec is self._spec)
        return function

    def _traced(self, compute, spec):
        def trace(plan: StepPlan) -> Any:
            self._verdict = plan.verdict
            if self.divides_batch:
                undivided.check_runs_on_parts(plan.verdict, self._model.variables)
            return self._traced_as_planned(compute, spec)

        _, function = settle(StepPlan("The step", self._verdict), trace)
        if self._model is not None:
            analyzed_steps.report(self._model, "train_step", self._verdict, self._round_size)
        return function

    def _traced_as_planned(self, compute: Any, spec: Any) -> Any:
        others = self.cached_specs, self._stream_index_spec, self._argument_specs
        found, concrete = _trace(
            compute,
            lambda function: tf.function(function, autograph=False).get_concrete_function(spec, *others),
        )
        check_none_lost(found.applications, self._step_on, self._step_spec, self._argument_specs)
        if not self._is_halved(found):
            self.traced = dataclasses.replace(found, function=concrete, applications=[]).after(self.traced)
            return concrete
        self.sends_at_once = True
        is_whole = self._verdict.needs_whole_batch
        first = round_exchange.show_batch if is_whole else self._show
        second, self.halves = _trace(
            self._compute_whole if is_whole else self._compute_again,
            lambda function: round_exchange.Halves(
                first, function, self._spec, others, is_whole, self._selects
            ),
        )
        uses = found.uses_stream_index or second.uses_stream_index
        self.traced = dataclasses.replace(
            second, function=self.halves.second, applications=[], uses_stream_index=uses
        )
        return concrete

    def _is_halved(self, found: Traced) -> bool:
        needs = found.needs_others is not None
        if self._round_size == 1 or self.policy.max_staleness == 0:
            return needs or bool(found.other_metrics)
        if needs:
            raise NotImplementedError(
                f"{found.needs_others} not decomposable over examples, so the pushes of a `Synchronous` round depend "
                "on each other and must use the same variables. Set `max_staleness=0`, or use a policy that applies "
                "one batch at a time, such as `BoundedStaleness`."
            )
        if found.other_metrics:
            logging.warning(
                "The metrics %s do not decompose over examples. With `max_staleness > 0` their mean over the batches "
                "of a round is logged. Training is not affected.",
                found.other_metrics,
            )
        return False

    def _compute(self, data, cached, stream_index, arguments):
        run = self._run(data, cached, stream_index, arguments)
        if self._round_size == 1:
            # Rounded on their way, they would be rounded again each time that one is added.
            can_merge = self._merges and self._strategy.transfer_dtype is None
            merging = pushed_losses.way_to_merge(run.replica, self._merged_verdict) if can_merge else None
            return self._packed(run, merging=merging)
        is_stale = self.policy.max_staleness > 0
        needs_others = round_exchange.what_needs_others(run.replica, self._verdict, is_stale)
        share = 1 / self._round_size if pushed_losses.are_all_sums(run.replica) else None
        if share is None and self._verdict.is_all_sums:
            share = 1.0
        return self._packed(
            run,
            fixed_share=share,
            needs_others=needs_others,
            other_metrics=run.replica.recording.other_metrics,
        )

    def _show(self, data, cached, stream_index, arguments):
        told = round_exchange.Showing()
        run = self._run(data, cached, stream_index, arguments, told)
        shown = run.finish(told.shown)
        return run.times.as_shape(run.replica.pulled.arrivals, shown), run.rows, shown

    def _compute_again(self, data, cached, stream_index, arguments, shown, place):
        rows_of_pushes, *shown = shown
        told = round_exchange.Shown(shown, rows_of_pushes, place)
        return self._packed(self._run(data, cached, stream_index, arguments, told), fixed_share=1.0)

    def _compute_whole(self, data, cached, stream_index, arguments, shown, place):
        num_batches = self._round_size if self._verdict.needs_static_shapes else None
        whole = round_exchange.with_leaves(data, shown[1:], num_batches)
        return self._packed(self._run(whole, cached, stream_index, arguments, is_whole_round=True))

    def _run(self, data, cached, stream_index, arguments, told=None, is_whole_round: bool = False) -> _Run:
        buckets = cached if self._caches else self.plan.read_on_ps()
        reach.mark_as_variables(cached)
        backups = list(buckets)
        times = TimedCompute()
        data, part = data if self.divides_batch else (data, None)
        data = times.begin_on(data)
        pulled = Pulled(self.plan, buckets, tf.compat.v1.get_default_graph())
        place = ReplicaState(
            self._strategy,
            0,
            1,
            verdict=self._verdict,
            stream_index=stream_index,
            pulled=pulled,
            round_size=1 if is_whole_round else self._round_size,
            merges=self._merges,
        )
        rows = batches.num_rows([leaf for leaf in keras.tree.flatten(data) if not batches.is_optional(leaf)])
        if told is not None:
            place = told.place(place, rows, data)
        kind = deferred_updates.DeferringCapture if self._round_size > 1 else WorkerCapture
        capture = kind(pulled, is_in_order=self._trains and self.is_sequential)
        operations = StepOperations(self._target, data)
        exact = None if self._may_be_stale else self._model
        known = None if part is None else worker_draws.KnownPart(part, self._static_size)
        with (
            worker_draws.in_training(place, exact, self.spans, data, rows, known)
            if self._trains
            else worker_draws.in_inference() as needs_sizes,
            whole_rounds.requiring(place, self._model is not None),
            operations.recording(),
            adjustments.watching_results(self._metrics),
            gathered_calls.intercepting(self._model, self._verdict),
            compat.tracing_inner_functions_anew(),
        ):
            replica, logs = capture.run(place, lambda: self._step_on(data, arguments))
        if needs_sizes and needs_sizes():
            replica.recording.calls_collectives = True
        pulled.complete_lookups()
        deferred = capture.finish(logs) if isinstance(capture, deferred_updates.DeferringCapture) else []
        # The servers leave out a part without examples, which was computed on a placeholder.
        rows = rows if part is None else part[1]
        return _Run(replica, Contribution.of(replica, logs), rows, backups, times, deferred, operations)

    def _packed(self, run: _Run, **found) -> tuple[list, Traced]:
        """Returns the outputs of compute, and what is known of them."""
        applications, pulled = list(run.contribution.applications), run.replica.pulled
        if not self._trains:
            undivided.check_accumulates(run.contribution)
            undivided.check_keeps_seeds(run.replica.capture.assigned.values())
        # A scheduled function has no model, and may evaluate or update its variables directly.
        if self._trains and not applications and self._model is not None and self.traced is None:
            logging.warning(
                "The training step applies no gradients: steps are counted, and nothing is trained. Apply "
                "gradients with the optimizer in `train_step`."
            )
        self._check_overwritten([v for call in applications for v in overwritten.among(call.variables)])
        weight = pushed_losses.weight_of_push(run.replica, run.rows)
        rules = [update.rule for update in run.contribution.updates]
        by_rows = pushed_losses.has_own_weight(run.replica) and Rule.CHANGE_PER_EXAMPLE in rules
        rows = tf.cast(run.rows, tf.float64) if by_rows else None
        max_batches = self._strategy.push_every_steps if self._trains else 1
        staleness = (
            Staleness(max_batches, self._merges, self._verdict.updates) if self._may_be_stale else None
        )
        repeats_of = functools.partial(occurrences.repeats_of, self._strategy, self._model is not None)
        layout = PushLayout(
            run.contribution, pulled.value, weight, self._strategy.transfer_dtype, rows, staleness, repeats_of
        )
        outputs = run.finish(layout.pack(run.rows))
        times = run.times.as_shape(pulled.arrivals, outputs)
        if self.sends_at_once:
            outputs = on_their_ps(layout.packing.groups, outputs)
        # The chief sees shapes without fetching anything.
        counts = [times, tf.zeros([0, tf.add_n(pulled.row_bytes)], tf.bool)] if pulled.row_bytes else [times]
        kept = []
        if self._compensation is not None:
            kept = [] if self._caches else on_their_ps(self.plan.packing.groups, run.backups)
        uses = run.replica.recording.used_stream_index
        traced = Traced(
            layout,
            pulled,
            len(counts),
            len(outputs),
            uses,
            applications,
            deferred=run.deferred,
            **found,
        )
        return [*counts, *outputs, *kept], traced

    def _check_overwritten(self, variables: list[keras.Variable]) -> None:
        """Rejects the options that add or change gradients, if some of those are the new values of variables."""
        strategy = self._strategy
        is_combined = self._round_size > 1 and (
            self.policy.max_staleness or not self._verdict.needs_whole_batch
        )
        options = {
            "`Synchronous` rounds in a custom loop or with `max_staleness`": is_combined,
            "`push_every_steps`": strategy.push_every_steps > 1,
            "`local_steps`": strategy.local_steps,
            "`delay_compensation`": self._compensation is not None,
            "`transfer_dtype`": strategy.transfer_dtype is not None,
        }
        if variables and (used := [name for name, is_used in options.items() if is_used]):
            raise NotImplementedError(
                f"`{variables[0].path}` is overwritten with its gradient, as the scales of float8 layers are. That is "
                f"unsupported with {used[0]}. Train without it, or use `tfdist_ext.MultiWorkerMirroredStrategy`."
            )

    def _step_on(self, data, arguments):
        return compat.inlined(self._step)(
            keras.tree.map_structure(batches.none_for_optional, data), *arguments
        )

    @property
    def is_sequential(self) -> bool:
        """Whether the policy applies one batch at a time, with the exact bits of one device."""
        return _is_sequential(self.policy)

    @property
    def layout(self) -> PushLayout:
        """What the tensors of a push mean; known once compute is traced."""
        return self.traced.layout

    def divide(self, outputs):
        """Returns what compute gave: the tensors whose shapes are times and counts, the buckets, what the ps keep."""
        start = self.traced.num_counts
        end = start + self.traced.num_buckets
        return outputs[:start], list(outputs[start:end]), list(outputs[end:])


def _trace(compute, make) -> tuple[Traced, Any]:
    """Returns what was found out while a function was traced, and what `make` made of it.

    Args:
        compute: Returns tensors and a `Traced`.
        make: Is given a function that returns the tensors alone, and traces it.
    """
    found = []

    def outputs_of(*args):
        compat.return_early()
        outputs, traced = compute(*args)
        found.append(traced)
        return outputs

    made = make(outputs_of)
    return found.pop(), made


def _is_sequential(policy) -> bool:
    return isinstance(policy, BoundedStaleness) and policy.clock == "version" and policy.max_staleness == 0
