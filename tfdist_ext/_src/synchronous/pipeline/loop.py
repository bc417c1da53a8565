"""Runs the schedule of one stage as a loop whose size does not depend on the number of micro-batches."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import keras
import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.collectives.device_sums import Value
from tfdist_ext._src.sharding.storage import storage_of
from tfdist_ext._src.step.inputs import batches
from tfdist_ext._src.synchronous.pipeline import schedule
from tfdist_ext._src.synchronous.pipeline.links import Links
from tfdist_ext._src.synchronous.pipeline.micro_batches import MicroBatches, Sums
from tfdist_ext._src.synchronous.pipeline.plan import StagePlan
from tfdist_ext._src.synchronous.steps import xla
from tfdist_ext._src.synchronous.tensor_parallel.split_tensors import deferring_gathers

_INDEX = tf.TensorSpec([], tf.int32)


class State(NamedTuple):
    """The variables of the loop.

    Attributes:
        token: See `Links`.
        activations: In a graph, a list with a slot for each micro-batch that can be in flight.
        divisors: See `Computed`.
        sums: The sums over the forward passes so far.
        gradients: The sums over the backward passes so far.
        predictions: The concatenated outputs of the last stage of `predict`.
    """

    token: tf.Tensor
    activations: tf.Tensor
    divisors: tf.Tensor
    sums: Sums
    gradients: list[tf.Tensor]
    predictions: list[tf.Tensor]

    def replace(self, **fields: Any) -> State:
        """Returns a copy with other values for some fields."""
        return self._replace(**fields)


class StageLoop:
    """The passes of one stage over one batch, in the order of `schedule.passes`.

    Args:
        batch: The micro-batches.
        stage: This worker's stage.
        plan: Its plan.
        links: Its connections.
        variables: The variables to differentiate, or None for forward passes only.
        loss_scale: The factor of the gradients.
    """

    def __init__(
        self,
        batch: MicroBatches,
        stage: int,
        plan: StagePlan,
        links: Links,
        variables: Sequence[keras.Variable] | None = None,
        loss_scale: tf.Tensor | float = 1.0,
    ):
        self._batch, self._stage, self._plan, self._links = batch, stage, plan, links
        self._weights, self._loss_scale = list(map(compat.stored, variables or ())), loss_scale
        self._variables = [storage_of(weight).local_part for weight in self._weights]
        self._differentiates = variables is not None and bool(
            variables or plan.inputs.differentiable or plan.outputs.differentiable
        )
        self._is_last = stage == batch.num_stages - 1
        self._num_slots = 1
        self._pullbacks: dict[int, Callable[..., Any]] = {}
        self._split = None
        if self._differentiates:
            self._num_slots += schedule.num_warmup(batch.model.schedule, stage, batch.num_stages, batch.limit)
            if not tf.executing_eagerly():
                specs = _INDEX, tf.TensorSpec([None], tf.float64), plan.inputs.specs
                self._split = compat.SplitFunction(
                    self._compute, specs, [plan.outputs.select(plan.outputs.specs)], deferring_gathers
                )

    def run(self, divisors: tf.Tensor) -> State:
        """Runs all passes, and returns the final state."""
        count, token = self._batch.count, self._links.open(self._batch.count)
        # From a tensor: constant zeros would stay in memory beside the sums.
        zero = tf.minimum(token, 0)
        sums, gradients = tf.nest.map_structure(
            lambda like: tf.fill(like.shape, tf.cast(zero, like.dtype)), (self._plan.sums, self._variables)
        )
        outputs = batches.with_unknown_rows(self._plan.outputs.specs if self._is_last else [])
        slots = tf.raw_ops.TensorListReserve(
            element_shape=-1, num_elements=self._num_slots, element_dtype=tf.variant
        )
        state = State(token, slots, divisors, sums, gradients, batches.empty_batch(outputs))
        if tf.executing_eagerly():
            order = schedule.passes(
                self._batch.model.schedule, self._stage, self._batch.num_stages, int(count)
            )
            for direction, index in order:
                if direction == "forward" or self._differentiates:
                    state = (self._forward if direction == "forward" else self._backward)(
                        tf.constant(index), state
                    )
        else:
            lag = tf.minimum(self._num_slots, count) - 1
            shapes = tf.nest.map_structure(lambda x: x.shape, (count, state.replace(predictions=outputs)))
            _, state = tf.while_loop(
                lambda tick, _: tick < count + lag,
                lambda tick, state: (tick + 1, self._tick(tick, lag, state)),
                (zero, state),
                shape_invariants=shapes,
                parallel_iterations=1,
            )
        self._links.close(state.token)
        return state

    def _tick(self, tick: tf.Tensor, lag: tf.Tensor, before: State) -> State:
        if self._num_slots == 1:
            state = self._forward(tick, before)
            return self._backward(tick, state) if self._differentiates else state
        state = tf.cond(tick < self._batch.count, lambda: self._forward(tick, before), lambda: before)
        return tf.cond(tick >= lag, lambda: self._backward(tick - lag, state), lambda: state)

    def _forward(self, index: tf.Tensor, state: State) -> State:
        token, inputs = self._links.receive(state.token, "forward", self._plan.inputs.specs)
        with tf.control_dependencies([token]):
            index = tf.identity(index)
        if self._split is None:
            (outputs, sums, divisors), pullback = deferring_gathers(
                lambda: self._compute(index, state.divisors, inputs)
            )
            if self._differentiates:
                self._pullbacks[int(index)] = pullback
        else:
            with tf.control_dependencies([token]):
                (outputs, sums, divisors), activations = self._split.forward(index, state.divisors, inputs)
            state = self._store(state, index, activations)
        state = state.replace(sums=tf.nest.map_structure(tf.add, state.sums, sums), divisors=divisors)
        if state.predictions:
            pairs = list(zip(state.predictions, outputs, strict=True))
            joined = tf.cond(index > 0, lambda: [tf.concat(pair, 0) for pair in pairs], lambda: outputs)
            state = state.replace(predictions=tf.nest.flatten(joined))
        with tf.control_dependencies(tf.nest.flatten((state.activations, state.sums))):
            return state.replace(
                token=self._links.send(token, "forward", index, [] if self._is_last else outputs)
            )

    def _backward(self, index: tf.Tensor, state: State) -> State:
        boundary = self._plan.outputs
        token, upstream = self._links.receive(state.token, "backward", boundary.select(boundary.specs))
        if self._split is None:
            of_inputs, of_variables = self._pullbacks.pop(int(index))(upstream)
        else:
            activations = tf.raw_ops.TensorListGetItem(
                input_handle=state.activations,
                index=index % self._num_slots,
                element_shape=-1,
                element_dtype=tf.variant,
            )
            # With the slot cleared first, each activation is freed after its last use.
            state = self._store(state, index, tf.raw_ops.OptionalNone())
            with tf.control_dependencies([token, state.activations]):
                of_inputs, of_variables = self._split.backward(activations, upstream)
        gradients = [add(total, of_variables.get(position)) for position, total in enumerate(state.gradients)]
        with tf.control_dependencies(gradients):
            return state.replace(
                token=self._links.send(token, "backward", index, of_inputs), gradients=gradients
            )

    def _store(self, state: State, index: tf.Tensor, item: tf.Tensor) -> State:
        slots = tf.raw_ops.TensorListSetItem(
            input_handle=state.activations, index=index % self._num_slots, item=item
        )
        return state.replace(activations=slots)

    def _compute(
        self, index: tf.Tensor, divisors: tf.Tensor, inputs: list[tf.Tensor]
    ) -> tuple[Any, Callable[..., Any]]:
        batch, plan = self._batch, self._plan
        sources = plan.inputs.select(inputs)
        with tf.GradientTape(watch_accessed_variables=False) as tape:
            tape.watch([*sources, *self._variables] if self._differentiates else [])
            (computed,) = xla.clustered(
                batch.model,
                lambda: [batch.compute(self._stage, index, plan.inputs.pack(inputs), divisors, plan.sites)],
            )
            outputs, loss = plan.outputs.flatten(computed.outputs), computed.sums.loss

        def pullback(upstream: list[tf.Tensor]) -> tuple[list[tf.Tensor], dict[int, Any]]:
            targets = [loss, *plan.outputs.select(outputs)]
            seeds = [keras.ops.convert_to_tensor(self._loss_scale, loss.dtype.name), *upstream]
            with batch.as_replica(index):  # Rematerialized layers run again here.
                of_inputs, of_variables = xla.clustered(
                    batch.model, lambda: tape.gradient(targets, [sources, self._variables], seeds)
                )
            pairs = zip(sources, of_inputs, strict=True)
            return (
                [
                    tf.zeros_like(x) if gradient is None else tf.convert_to_tensor(gradient)
                    for x, gradient in pairs
                ],
                {
                    position: gradient
                    for position, gradient in enumerate(own_gradients(self._weights, of_variables))
                    if gradient is not None
                },
            )

        return (outputs, computed.sums, computed.divisors), pullback


def own_gradients(variables: Sequence[Any], gradients: Sequence[Value | None]) -> list[Value | None]:
    """Returns the gradient of this worker's shard in place of that of each tensor-parallel weight."""
    return [
        None if g is None else storage_of(v).contribution(g)
        for v, g in zip(variables, gradients, strict=True)
    ]


def add(total: tf.Tensor, gradient: tf.Tensor | tf.IndexedSlices | None) -> tf.Tensor:
    """Adds a gradient to a dense sum."""
    if isinstance(gradient, tf.IndexedSlices):
        return tf.tensor_scatter_nd_add(total, gradient.indices[:, None], gradient.values)
    return total if gradient is None else total + tf.ensure_shape(gradient, total.shape)
