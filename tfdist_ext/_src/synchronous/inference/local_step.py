"""The first phase of a step on its own: what the local replicas compute before any result is combined."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.data.replicas.replica_values import PerReplicaBatch
from tfdist_ext._src.step.keras import building
from tfdist_ext._src.step.packing import Packing
from tfdist_ext._src.step.plan import StepPlan
from tfdist_ext._src.synchronous.inference import independence
from tfdist_ext._src.synchronous.steps.distributed_step import DistributedStep
from tfdist_ext._src.synchronous.steps.step import Step
from tfdist_ext._src.synchronous.steps.step_batches import ReplicaBatches


class NeedsEveryBatch(Exception):  # noqa: N818 - a signal between two traces, not an error
    """The replicas must meet for every batch. The message is the reason."""


def _reject(obstacle: str | None) -> None:
    if obstacle is not None:
        raise NeedsEveryBatch(obstacle)


class LocalStep(DistributedStep):
    """A trace of `test_step` or `predict_step` that neither communicates nor assigns, for parts of any size.

    All workers create it together, because they check the step. That raises `NeedsEveryBatch` if none exists.

    Args:
        step: The step.
        specs: The specs of one replica's part, with an unknown size.
        first: The first batch, whole or distributed.
        size: Its number of examples.

    Attributes:
        function: The `tf.function` that holds the trace.
        packing: The metric variables and the logs.
        structure: That of the predictions.
        result_specs: The spec of each prediction, or of the change of each metric variable.
        bytes_per_example: See `independence.bytes_per_example`.
        pace: The shares of its loops.
        num_rounds: In how many rounds it has run.
    """

    packing: Packing
    structure: Any
    result_specs: list[tf.TensorSpec]

    def __init__(self, step: Step, specs: Any, first: Any, size: int):
        self.model, self._step, self._size = step.model, step, size
        strategy = step.model.distribute_strategy
        self.pace, self.num_rounds = strategy.extended.pacing.of(step.method), 0
        if step.method == "predict_step":
            # One device predicts with the shapes of the batch itself, which custom code and `build` may use.
            is_built = all(layer.built for layer in compat.layers_of(step.model))
            is_known = all(spec.shape[1:].is_fully_defined() for spec in tf.nest.flatten(specs))
            if not is_known and (step.planner.needs_examples or not is_built):
                raise NeedsEveryBatch("the dataset does not declare the shape of an example")
            building.build_layers(step.model, strategy, specs)
        _reject(independence.obstacle_in_verdict(step.planner.preview(specs, size)))
        summary = tf.TensorSpec([strategy.num_replicas_in_sync + 1], tf.int64)
        element = (specs,) * len(strategy.extended.worker_devices), summary

        @tf.autograph.experimental.do_not_convert
        def local_step(*tensors: tf.Tensor) -> Any:
            parts, summary = tf.nest.pack_sequence_as(element, tensors, expand_composites=True)
            rows = summary[:-1]
            batch = tf.nest.map_structure(lambda *values: PerReplicaBatch(values, rows), *parts)
            return strategy.run(self, args=(batch, rows))

        inputs = [
            tf.TensorSpec(one.shape, one.dtype) for one in tf.nest.flatten(element, expand_composites=True)
        ]
        with compat.replaced(step.planner, offered=first if step.planner.needs_examples else None):
            self.function = tf.function(local_step)
            self._trace = self.function.get_concrete_function(*inputs)
        _reject(independence.obstacle_in_graph(self._trace.graph))
        self.bytes_per_example = independence.bytes_per_example(self._trace.graph)

    def run_distributed(
        self, strategy: tf.distribute.Strategy, args: tuple[Any, tf.Tensor]
    ) -> list[tf.Tensor]:
        """See `__call__`."""
        batch = ReplicaBatches(*args, may_be_empty=True)

        def parts_under(plan: StepPlan) -> ReplicaBatches:
            _reject(
                "it communicates" if plan.communicates else independence.obstacle_in_verdict(plan.verdict)
            )
            return batch

        # With a size, the analysis finds out whether the step uses it.
        run = self._step.capture(strategy, ReplicaBatches(*args, True, self._size), parts_under)
        self.packing, self.structure = run.packing, run.structure
        if any(isinstance(update.variable, tf.Variable) for update in run.packing.updates):
            raise NeedsEveryBatch("the model has a `tf.random.Generator`")
        if self._step.method == "predict_step":
            results: Sequence[Any] = run.outputs
            _reject(independence.obstacle_in_outputs(run.contribution, tf.nest.flatten(run.structure)))
            specs = map(tf.TensorSpec.from_tensor, tf.nest.flatten(run.structure))
        else:
            results = run.packing.divide(run.values)[1]
            _reject(independence.obstacle_in_metrics(run.contribution))
            specs = map(tf.TensorSpec.from_tensor, run.contribution.new_values)
        self.result_specs = list(specs)
        return [tensor for of_replica in zip(*results, strict=True) for tensor in of_replica]

    def __call__(self, element: Sequence[tf.Tensor]) -> list[tf.Tensor]:
        """Returns the results of one local replica after another, given a flattened element of a local pipeline."""
        return compat.call_trace(self._trace, element)
