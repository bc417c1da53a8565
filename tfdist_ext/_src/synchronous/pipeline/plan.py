"""Traces all stages without their weights, so that every worker knows what the others send and update."""

from __future__ import annotations

import dataclasses
from collections.abc import Hashable, Mapping, Sequence
from typing import Any

import keras
import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.step.contribution import Update
from tfdist_ext._src.step.plan import MISMATCH
from tfdist_ext._src.synchronous.pipeline import support, weights
from tfdist_ext._src.synchronous.pipeline.micro_batches import MicroBatches, Sums
from tfdist_ext._src.synchronous.tensor_parallel.variable import is_split


class Boundary:
    """The tensors that pass from one stage to the next, including Keras masks.

    Attributes:
        specs: The spec of each tensor.
        differentiable: The positions of those whose gradient is sent back.
    """

    def __init__(self, outputs: Any = None):
        self._structure = keras.tree.map_structure(lambda _: 0, outputs)
        self._attached = [
            None if x is None else list(compat.attachments_of(x)) for x in keras.tree.flatten(outputs)
        ]
        self.specs = list(map(tf.type_spec_from_value, self.flatten(outputs)))
        self.differentiable: list[int] = []

    def flatten(self, outputs: Any) -> list[tf.Tensor]:
        """Returns a distinct tensor for each output and attachment."""
        return [
            tf.identity(part)
            for leaf, names in zip(keras.tree.flatten(outputs), self._attached, strict=False)
            if names is not None
            for part in (leaf, *map(compat.attachments_of(leaf).get, names))
        ]

    def pack(self, tensors: Sequence[tf.Tensor]) -> Any:
        """Inverts `flatten`."""
        remaining, leaves = iter(tensors), []
        for names in self._attached:
            leaves.append(None if names is None else next(remaining))
            compat.attach(leaves[-1], {name: next(remaining) for name in names or ()})
        return keras.tree.pack_sequence_as(self._structure, leaves)

    def select(self, values: Sequence[Any]) -> list[Any]:
        """Returns the entries at the differentiable positions."""
        return [values[position] for position in self.differentiable]


@dataclasses.dataclass
class StagePlan:
    """What a stage receives, sends and contributes. `sums` holds specs, and `sites` those of the previous stage."""

    inputs: Boundary
    outputs: Boundary
    sums: Sums
    assigned: Sequence[Update]
    sites: Mapping[Hashable, int]


@dataclasses.dataclass
class Plan:
    """A step of all stages.

    Attributes:
        stages: The plan of each stage.
        trained: The variables that have a gradient.
        counts_first: Whether the denominators of the loss are counted in an additional forward pass. If the loss has
            only one term, its gradients are rescaled afterwards instead.
    """

    stages: list[StagePlan]
    trained: list[keras.Variable]
    counts_first: bool


def plan_of(batch: MicroBatches) -> Plan:
    """Returns the plan of a step, or raises the same error on every worker."""
    model, graph = batch.model, compat.FuncGraph("pipeline_plan")
    owners = {id(weight): weights.owner_of(weight) for weight in model.weights}
    split = [weight for weight in model.weights if is_split(weight)] if batch.trains else []
    variables = model.trainable_weights if batch.trains else []
    stages, crossing, losses, num_losses = [], [], [], 0
    with weights.unallocated(model), graph.as_default():
        index, divisors = tf.compat.v1.placeholder(tf.int32, []), tf.compat.v1.placeholder(tf.float64, [None])
        boundary, tensors = Boundary(), list[tf.Tensor]()
        sites: Mapping[Hashable, int] = {}
        with tf.GradientTape(watch_accessed_variables=batch.trains) as tape:
            for stage in range(batch.num_stages):
                first = len(graph.get_operations())
                computed = batch.compute(stage, index, boundary.pack(tensors), divisors, sites)
                _check_reads(model, graph.get_operations()[first:], stage, owners)
                _check_nesting(model, graph.get_operations()[first:], split)
                is_sent = stage < batch.num_stages - 1 or batch.predicts
                inputs, boundary = boundary, Boundary(computed.outputs if is_sent else None)
                if not all(isinstance(spec, tf.TensorSpec) for spec in boundary.specs):
                    support.reject(
                        model, f"stage {stage} returns a ragged or sparse tensor", "Return dense tensors."
                    )
                specs = tf.nest.map_structure(tf.TensorSpec.from_tensor, computed.sums)
                stages.append(StagePlan(inputs, boundary, specs, computed.assigned, sites))
                tensors, sites = boundary.flatten(computed.outputs), computed.sites
                crossing.append(
                    {i: t for i, t in enumerate(tensors) if t.dtype.is_floating or t.dtype.is_complex}
                )
                losses.append(computed.sums.loss)
                num_losses += computed.num_losses
        with batch.as_replica(index):
            of_variables, of_crossing = (
                tape.gradient(losses, (variables, crossing)) if variables else ([], [])
            )
    if any(sites.get(location, 0) != count for location, count in batch.verdict.counts.items()):
        support.reject(model, MISMATCH)
    if not (num_losses or batch.predicts or any(weight.regularizer for weight in model.trainable_weights)):
        raise ValueError("No loss to compute. Provide a `loss` argument in `compile()`.")
    _check_assignments(model, stages)
    support.check_draws(model, graph)
    trained = [v for v, g in zip(variables, of_variables, strict=True) if g is not None or v.regularizer]
    if variables and not trained:
        raise ValueError("No gradients provided for any variable.")
    first_trained = min((owners[id(variable)] or 0 for variable in trained), default=0)
    for plan, gradients in list(zip(stages, of_crossing, strict=False))[first_trained:]:
        plan.outputs.differentiable = [position for position in gradients if gradients[position] is not None]
    has_terms = num_losses > 1 or bool(num_losses and getattr(compat.compiled_loss_of(model), "metrics", ()))
    *earlier, last = (plan.sums.counts.shape[0] for plan in stages)
    is_compiled = bool(num_losses) and compat.compiled_loss_of(model) is not None
    return Plan(stages, trained, bool(any(earlier) or last > 1 or (last and (has_terms or not is_compiled))))


def _read_by(operations: Sequence[tf.Operation], variables: Sequence[keras.Variable]) -> list[keras.Variable]:
    used = {id(tensor) for op in operations for tensor in op.inputs}
    handles = {id(outer) for outer, inner in tf.compat.v1.get_default_graph().captures if id(inner) in used}
    return [variable for variable in variables if id(compat.stored(variable).handle) in handles]


def _check_nesting(
    model: keras.Model, operations: Sequence[tf.Operation], split: Sequence[keras.Variable]
) -> None:
    """Raises on every worker what only the workers of one stage would meet in their backward pass."""
    calls = [op for op in operations if any("func" in attribute.type for attribute in op.op_def.attr)]
    for weight in _read_by(calls, split):
        support.reject(
            model,
            f"the tensor-parallel weight `{weight.path}` is used inside `tf.cond`, `tf.while_loop` or a `tf.function`",
            "Call its layer outside of these, or use the ordinary Keras layer.",
        )


def _check_reads(
    model: keras.Model, operations: Sequence[tf.Operation], stage: int, owners: Mapping[int, int | None]
) -> None:
    for weight in _read_by(operations, model.weights):
        if owners[id(weight)] not in (None, stage):
            reason = f"stage {stage} reads `{weight.path}` of stage {owners[id(weight)]}"
            support.reject(
                model, reason, "To share a layer, make it an attribute of each block that uses it."
            )


def _check_assignments(model: keras.Model, stages: Sequence[StagePlan]) -> None:
    seen = set()
    for variable, _ in (pair for stage in stages for pair in stage.assigned):
        if variable.trainable:
            reason = f"a layer assigns the trainable variable `{variable.path}`"
            support.reject(model, reason, "Keep computed values in non-trainable variables.")
        if id(variable) in seen:
            reason = f"several stages assign `{variable.path}`"
            support.reject(model, reason, "Give each block its own state and `keras.random.SeedGenerator`.")
        seen.add(id(variable))
