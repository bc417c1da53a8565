"""Decides how a step runs on the replicas: by the analysis, and then by the check on real examples."""

from __future__ import annotations

import contextlib
import dataclasses
import json
from collections.abc import Callable, Hashable, Iterator, Sequence
from typing import Any

import keras
import tensorflow as tf

from tfdist_ext._src.base import compat, task_comparison
from tfdist_ext._src.base.contracts import savable
from tfdist_ext._src.cluster import environment
from tfdist_ext._src.data.replicas import replica_values
from tfdist_ext._src.step import replica_state
from tfdist_ext._src.step.analysis import planning, source_lines
from tfdist_ext._src.step.analysis.verdict import Kind, Verdict
from tfdist_ext._src.step.check import check
from tfdist_ext._src.step.inputs import batches
from tfdist_ext._src.step.keras import analyzed_steps, batch_functions, python_state
from tfdist_ext._src.synchronous.steps import step_batches
from tfdist_ext._src.synchronous.steps.step_batches import ReplicaBatches

_REDUCTIONS = frozenset(("Sum", "Mean", "Max", "Min", "Prod", "ArgMax", "ArgMin"))
_DECLARE_FUNCTION = (
    "If it treats each example independently, decorate it with `@tfdist_ext.batch.per_example`."
)


class NeedsStaticBatches(Exception):  # noqa: N818 - a signal between two traces, not an error
    """The step must be traced for the size of each batch, which it sees on one device although the input lacks it."""


class Planner:
    """Gives each trace of a step its verdict. Runs on every worker.

    Attributes:
        offered: The eager batch that the next trace is checked on, or None.
        may_ask_for_static_batches: Whether that trace may raise `NeedsStaticBatches`.
        relaxes_later_sizes: Whether only the first batch size is then static, as on one device.
    """

    def __init__(self, model: keras.Model, method: str):
        self._model, self._method = model, method
        self.offered: Any = None
        self.may_ask_for_static_batches = self.relaxes_later_sizes = False
        self._difference = ""
        self._checked: list[object] = []
        # For eager steps: by the specs of the batch, and by the operations that the step executed.
        self._latest: dict[str, Verdict] = {}
        self._by_path: dict[Hashable, Verdict] = {}
        self._path: set[Hashable] | None = None
        self._previewed: dict[str, Verdict] = {}

    @property
    def _strategy(self) -> Any:
        return self._model.distribute_strategy

    @property
    def needs_examples(self) -> bool:
        """Whether a trace should be `offered` a batch. An eager step has examples anyway."""
        is_traced = self._strategy.num_replicas_in_sync > 1 and not self._model.run_eagerly
        return is_traced and check.applies_to(self._model, self._method)

    def preview(self, specs: Any, size: int) -> Verdict:
        """Returns the unchecked verdict for batches of a size. The next trace reuses it if it has that input."""
        verdict = self._analyze(specs, size)
        self._previewed = {repr((specs, size)): verdict}
        return verdict

    def _analyze(self, specs: Any, size: int | None) -> Verdict:
        previewed, self._previewed = self._previewed.get(repr((specs, size))), {}
        may_split = (
            self._strategy.extended.groups.layout.workers_per_copy == 1 and self._method != "predict_step"
        )
        verdict = previewed or analyzed_steps.verdict_of(
            self._strategy, self._model, self._method, specs, batch_size=size, may_split=may_split
        )
        if verdict.declared and size is not None and not tf.executing_eagerly():
            # Two more traces are worth their time only if the size of the parts can change.
            measures = self._strategy.extended.pacing.request.measures
            verdict.may_use_static_size = not (measures and self._ignores_static_size(specs, size))
        return verdict

    def _ignores_static_size(self, specs: Any, size: int) -> bool:
        dynamic, static = (
            analyzed_steps.graph_of(self._strategy, self._model, self._method, specs, one)
            for one in (None, size)
        )
        return dynamic is not None and static is not None and source_lines.takes_same_path(dynamic, static)

    def run(self, batch: ReplicaBatches, capture: Callable[[Verdict], Any]) -> Any:
        """Returns the result of `capture` under the verdict that fits the step. That result has a `plan`."""
        if not tf.executing_eagerly():
            # Prediction is traced once for each batch of an execution.
            key = repr((batch.specs, batch.size))
            known = self._latest.get(key) if self.offered is None and self._method == "predict_step" else None
            self._latest[key] = verdict = known or self._verdict(batch, self.offered)
            return capture(verdict)
        if not check.applies_to(self._model, self._method):
            key = repr(batch.specs)
            run = capture(self._latest.get(key) or self._verdict(batch, None))
            self._latest[key] = run.plan.verdict
            return run
        return self._run_eagerly(batch, capture)

    def _verdict(self, batch: ReplicaBatches, offered: Any) -> Verdict:
        strategy, model, method, self.offered = self._strategy, self._model, self._method, None
        size = planning.STATIC_BATCH_SIZES[0] if tf.executing_eagerly() else batch.size
        is_elastic = savable(strategy).elastic_job is not None
        examples, total = None, 0
        if offered is not None:
            examples, total = replica_state.outside_of_everything(lambda: _local_examples(offered, strategy))
        asks = size is None and self.may_ask_for_static_batches and compat.traces_static_batches(model)
        if is_elastic and size is None and compat.traces_static_batches(model):
            analyzed_steps.reject_branches_on_size(
                model, self._method, lambda size: self._analyze(batch.specs, size), "elastic workers"
            )
        verdict = self._analyze(batch.specs, total if asks else size)
        if asks and verdict.needs_static_shapes:
            self.relaxes_later_sizes = verdict.distorts_by_static_size or verdict.branches_on_static_shapes
            raise NeedsStaticBatches
        has_size = verdict.needs_static_shapes and size is not None
        if verdict.distorts_by_static_size and not (has_size or self.relaxes_later_sizes):
            raise ValueError(
                f"`RandomElasticTransform` in model `{model.name}` would distort all images of a batch alike, because "
                "this step has no static batch size. Batch with `drop_remainder=True`, and remove any "
                "`tfdist_ext.batch.reduction` from the step."
            )
        # The trials of the check run on each worker alone, so they need the whole model.
        if is_elastic:
            skipped = "the workers are elastic"
        elif any(feature.divides_model for feature in strategy.extended.features):
            skipped = "no worker holds the whole model"
        elif offered is None:
            skipped = "no examples are available when it is traced"
        else:
            self._reject_fixed_replica_size(verdict, batch.specs, total)
            skipped = self._check(verdict, examples)
            if asks and self._difference:  # The trials have run with static shapes.
                raise NeedsStaticBatches
        if skipped and not self._difference and _weighting(verdict) not in self._checked:
            if verdict.is_inconclusive and not verdict.needs_whole_batch and environment.checks_steps():
                reason = f"a loss or metric can be neither analyzed nor checked, as {skipped}"
                return verdict.on_whole_batch(reason, is_inconclusive=True, remedy=_DECLARE_FUNCTION)
            check.report_skipped(model, method, verdict, skipped)
        if self._difference and not verdict.needs_whole_batch:
            return check.after_difference(verdict, self._difference, is_static=size is not None)
        shares = strategy.extended.pacing.base
        may_vary = is_elastic or (batch.size is not None and not all(shares.rows(batch.size)))
        if (
            may_vary
            and verdict.needs_static_shapes
            and verdict.is_analyzed
            and not (verdict.coupling or verdict.split)
        ):
            reason = "it uses the static batch size, which elastic workers and replicas without examples do not have"
            return verdict.on_whole_batch(reason, remedy=planning.USE_DYNAMIC_SIZE)
        return verdict

    def _check(self, verdict: Verdict, examples: Any) -> str:
        """Checks the step on every worker. Returns why none of them could, or an empty string."""
        own = check.Outcome(self._difference)
        if not self._difference:
            own = check.run(self._model, self._method, verdict, lambda: examples)
        outcomes = [check.Outcome(*json.loads(text)) for text in self._of_all_workers(json.dumps(own))]
        self._difference = next((outcome.difference for outcome in outcomes if outcome.difference), "")
        if all(outcome.skipped for outcome in outcomes):
            return own.skipped
        self._checked.append(_weighting(verdict))
        return ""

    def _of_all_workers(self, text: str) -> list[str]:
        strategy = self._strategy
        if strategy.process_group is None or savable(strategy).elastic_job is not None:
            return [text]
        with strategy.translating_failures():
            return task_comparison.gather(strategy.process_group, text, name="step check")

    def _reject_fixed_replica_size(self, verdict: Verdict, specs: Any, total: int) -> None:
        """Raises `ValueError` for a step that works on a replica's part of the batch, but not on the whole."""
        own = total // self._strategy.num_replicas_in_sync

        def accepts(size: int) -> bool:
            return analyzed_steps.graph_of(self._strategy, self._model, self._method, specs, size) is not None

        if verdict.needs_whole_batch and own and not accepts(total) and accepts(own):
            raise ValueError(
                f"`{self._method}` of model `{self._model.name}` works for the {own} examples of one replica, but "
                f"not for the {total} of the global batch: {verdict.coupling}. Take the batch size from "
                "`tf.shape(x)[0]`. To run the step on each replica as it is written, declare its loss with "
                '`@tfdist_ext.batch.reduction("mean")` or `("sum")`.'
            )

    # An eager step is never traced again, but Python can change it between any two batches.

    @contextlib.contextmanager
    def watching_path(self) -> Iterator[None]:
        """Notes which operations follow each other in an eager step. Enclose the step of each replica with it."""
        path, previous = self._path, [""]

        def note(kind: str, inputs: Sequence[Any], _: object) -> None:
            assert path is not None
            path.add(
                (previous[0], kind, tf.get_static_value(inputs[1]).tobytes() if kind in _REDUCTIONS else None)
            )
            previous[0] = kind

        with contextlib.nullcontext() if path is None else compat.watching_eager_operations(note):
            yield

    def _run_eagerly(self, batch: ReplicaBatches, capture: Callable[[Verdict], Any]) -> Any:
        key, before = repr(batch.specs), python_state.Snapshot(self._model)
        # Workers may see a new shape at different steps, so only the very first one is checked here.
        is_first, is_new = not self._latest, key not in self._latest
        used = self._verdict(batch, batch.data if is_first else None) if is_new else self._latest[key]
        self._path = None if used.needs_whole_batch else set()
        run = capture(used)
        self._latest[key] = used = run.plan.verdict
        if used.needs_whole_batch or self._path is None:
            return run
        path, after = (key, frozenset(self._path)), python_state.Snapshot(self._model)
        if is_new:
            self._by_path[path] = used
        if not is_first and any(self._of_all_workers("" if path in self._by_path else "new")):
            before.restore()
            batch_functions.forget()
            self._by_path[path] = self._verdict(batch, batch.data)
            after.restore()
        self._latest[key] = fitting = self._by_path[path]
        if fitting == used:
            return run
        if not run.plan.applies_in_place:
            before.restore()
            return capture(fitting)
        if _weighting(fitting) != _weighting(used):
            raise NotImplementedError(
                f"{run.plan.name} has changed how it combines examples. In an eager step that applies "
                "gradients in place, this is detected only after the update. Compile the model again before "
                'that change, or decorate the step with `@tfdist_ext.batch.reduction("global")`.'
            )
        self._latest[key] = dataclasses.replace(fitting, updates=used.updates | fitting.updates)
        return run


def _weighting(verdict: Verdict) -> object:
    """Returns the parts of a verdict that gradients depend on."""
    sums = [index for index, kind in enumerate(verdict.applications) if kind is Kind.SUM]
    return verdict.coupling, verdict.adjustments, verdict.gathered, verdict.split, verdict.broadcasts, sums


def _local_examples(batch: Any, strategy: tf.distribute.Strategy) -> tuple[Any, int]:
    """Returns examples that this worker has, and the size of the global batch."""
    batch = keras.tree.map_structure(batches.none_for_optional, batch)
    if not any(isinstance(leaf, compat.DistributedValues) for leaf in tf.nest.flatten(batch)):
        batch = keras.tree.map_structure(step_batches.as_tensor, batch)
        return batch, int(step_batches.known_rows(batch))
    parts = [compat.select_replica(local, batch) for local in range(len(strategy.extended.worker_devices))]
    rows = replica_values.rows_of(batch)
    return check.first_examples(parts), 0 if rows is None else int(tf.reduce_sum(rows))
