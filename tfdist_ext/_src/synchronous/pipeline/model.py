"""A sequential model whose blocks can be divided into pipeline stages."""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence
from typing import Any, Self

import keras
import tensorflow as tf
from absl import logging

from tfdist_ext._src.base import compat
from tfdist_ext._src.step.keras.hooks import is_synchronous
from tfdist_ext._src.synchronous.pipeline import costs, weights
from tfdist_ext._src.synchronous.pipeline.schedule import SCHEDULES, balance


@dataclasses.dataclass
class _State:
    """What Keras must not track: the symbolic inputs, whether they were declared, and the blocks that `call` runs."""

    inputs: Any = None
    is_declared: bool = False
    active: slice = dataclasses.field(default_factory=lambda: slice(None))


@keras.saving.register_keras_serializable("tfdist_ext")
class PipelineModel(keras.Model):
    """A sequence of blocks that `Layout(pipeline=...)` divides into stages on different workers.

    Each worker creates only the weights of its stage. `fit`, `evaluate` and `predict` split every batch into
    micro-batches that pass through the stages concurrently, and the optimizer takes one step per global batch. Results
    equal those of one device, except that `BatchNormalization` statistics are per micro-batch.
    Without a pipeline layout, this is an ordinary sequential model.

    Runs on: every worker.

    Args:
        blocks: Layers or models, each called on the output of the one before, which may be a nested structure. The
            first entry may be a `keras.Input`; otherwise the model is built from the first batch.
        stages: The number of blocks in each stage. By default, stages are balanced by floating-point operations.
        num_micro_batches: Into how many parts each copy of the model splits its batch; by default, four per stage.
            With m micro-batches, p equal stages are idle for (p - 1) / (m + p - 1) of the time.
        schedule: With `"1f1b"`, a stage alternates forward and backward passes and holds the activations of at most p
            micro-batches. With `"gpipe"`, it runs all forward passes first and holds those of all m.
        **kwargs: Arguments of `keras.Model`, such as `name`.

    Raises:
        ValueError: An argument is invalid, or the blocks cannot be divided into the stages of the layout.

    Example:
        >>> blocks = [keras.layers.Dense(units) for units in (8, 8, 8, 32)]
        >>> model = PipelineModel([keras.Input((8,)), *blocks], num_micro_batches=8)
        >>> model.plan_stages(2)
        [3, 1]

    References:
        Huang et al., "GPipe: Efficient Training of Giant Neural Networks using Pipeline Parallelism", NeurIPS 2019.
        Narayanan et al., "Memory-Efficient Pipeline-Parallel DNN Training", ICML 2021.
    """

    def __init__(
        self,
        blocks: Sequence[keras.Layer | keras.KerasTensor],
        *,
        stages: Sequence[int] | None = None,
        num_micro_batches: int | None = None,
        schedule: str = "1f1b",
        **kwargs: Any,
    ):
        super().__init__(**{"autocast": False, **kwargs})
        blocks = [block.output if isinstance(block, keras.layers.InputLayer) else block for block in blocks]
        has_input = bool(blocks) and all(map(keras.backend.is_keras_tensor, keras.tree.flatten(blocks[0])))
        self._tfdist_state = _State(blocks.pop(0) if has_input else None, has_input)
        if not blocks or not all(isinstance(block, keras.Layer) for block in blocks):
            raise ValueError(
                f"Argument `blocks` must be layers after an optional `keras.Input`; received {blocks}."
            )
        if stages is not None and not (
            isinstance(stages, Sequence) and all(map(_is_count, stages)) and sum(stages) == len(blocks)
        ):
            raise ValueError(
                f"Argument `stages` must list a positive number of blocks for each stage, {len(blocks)} in total "
                f"without `keras.Input`; received {stages!r}."
            )
        if num_micro_batches is not None and not _is_count(num_micro_batches):
            raise ValueError(
                f"Argument `num_micro_batches` must be a positive integer; received {num_micro_batches!r}."
            )
        if schedule not in SCHEDULES:
            raise ValueError(f"Argument `schedule` must be one of {SCHEDULES}; received {schedule!r}.")
        self.blocks, self.num_micro_batches, self.schedule = blocks, num_micro_batches, schedule
        self.stages = None if stages is None else tuple(stages)
        self._tfdist_sizes: tuple[int, ...] = ()
        if has_input:
            self.build(keras.tree.map_structure(lambda x: x.shape, self._tfdist_state.inputs))

    @property
    def inputs(self) -> list[keras.KerasTensor]:
        """The symbolic inputs of a built model."""
        return keras.tree.flatten(self._tfdist_state.inputs) if self.built else []

    def plan_stages(self, num_stages: int) -> list[int]:
        """Returns the number of blocks in each stage. Needs no strategy and allocates no weights.

        Raises:
            ValueError: The blocks or `stages` do not fit that number of stages, or the model is not built.
        """
        if not 1 <= num_stages <= len(self.blocks):
            raise ValueError(
                f"Model `{self.name}` has {len(self.blocks)} blocks, which cannot form {num_stages} stages. Pass at "
                "least one block per stage."
            )
        if num_stages == 1:
            return [len(self.blocks)]
        if self.stages is not None and len(self.stages) != num_stages:
            raise ValueError(
                f"Argument `stages` must have {num_stages} entries; received {list(self.stages)}."
            )
        if len(known := self.stages or self._tfdist_sizes) == num_stages:
            return list(known)
        if self._tfdist_state.inputs is None:
            raise ValueError(
                f"Model `{self.name}` is not built. Pass a `keras.Input` as the first of its blocks."
            )
        with weights.unallocated(self):
            return balance(costs.block_costs(self.blocks, self._tfdist_state.inputs), num_stages)

    def __call__(self, inputs: Any, *args: Any, **kwargs: Any) -> Any:
        """Calls the model, and first builds it for the dtypes of the inputs if necessary."""
        build_for(self, inputs)
        return super().__call__(inputs, *args, **kwargs)

    def build(self, input_shape: Any) -> None:
        """Builds all blocks, and creates the weights that this worker holds."""
        state, num_stages = self._tfdist_state, num_stages_of(self)
        if self.built:
            return
        if state.inputs is None:
            state.inputs = keras.tree.map_shape_structure(
                lambda shape: keras.KerasTensor(shape, keras.config.floatx()), input_shape
            )
        if num_stages == 1:
            with tf.init_scope():  # Inside a step, assignments in `build` would be lost with the first trace.
                self._build_blocks()
            return
        with tf.init_scope(), self.distribute_strategy.scope():
            with keras.StatelessScope() as scope:  # Defers the creation of values.
                self._build_blocks()
                self._tfdist_sizes = tuple(self.plan_stages(num_stages))
                stages = [self.blocks[_blocks_of(self, stage)] for stage in range(num_stages)]
                weights.place(stages, self.distribute_strategy.extended.groups)
            for variable in self.variables:
                if (assigned := scope.get_current_value(variable)) is not None:
                    variable.assign(assigned)
        ranges = [f"{len(blocks)} (`{blocks[0].name}` to `{blocks[-1].name}`)" for blocks in stages]
        logging.info("Blocks in the pipeline stages of model `%s`: %s.", self.name, ", ".join(ranges))

    def _build_blocks(self) -> None:
        x = self._tfdist_state.inputs
        with weights.unallocated(self):
            for block in self.blocks:
                inputs, x = x, block(x)
                if not all(layer.built for layer in compat.layers_of(block)):
                    keras.Operation.compute_output_spec(
                        block, inputs
                    )  # Traces `call`, which builds sublayers.

    def call(self, inputs: Any, training: bool | None = None, mask: Any = None) -> Any:
        """Calls the blocks in order."""
        state = self._tfdist_state
        if state.is_declared and not state.active.start:
            inputs = keras.tree.pack_sequence_as(
                state.inputs,
                [_converted(*pair) for pair in zip(keras.tree.flatten(inputs), self.inputs, strict=True)],
            )
        for tensor, one in zip(keras.tree.flatten(inputs), keras.tree.flatten(mask), strict=False):
            if one is not None:
                compat.set_keras_mask(tensor, one)
        for block in self.blocks[state.active]:
            inputs = block(inputs)  # Keras propagates `training`.
        return inputs

    def compute_mask(self, inputs: Any, previous_mask: Any) -> None:
        """Leaves the masks of the last block unchanged."""

    def get_config(self) -> dict[str, Any]:
        """Returns the arguments of the constructor."""
        declared = [_symbolic(self._tfdist_state.inputs)] if self._tfdist_state.is_declared else []
        return {
            "name": self.name,
            "trainable": self.trainable,
            "dtype": keras.dtype_policies.serialize(self.dtype_policy),
            "blocks": keras.saving.serialize_keras_object([*declared, *self.blocks]),
            "stages": self.stages and list(self.stages),
            "num_micro_batches": self.num_micro_batches,
            "schedule": self.schedule,
        }

    @classmethod
    def from_config(cls, config: dict[str, Any], custom_objects: Any = None) -> Self:
        """Creates a model from the result of `get_config`."""
        return cls(
            **{**config, "blocks": keras.saving.deserialize_keras_object(config["blocks"], custom_objects)}
        )

    def get_build_config(self) -> dict[str, Any] | None:
        """Returns the shapes and dtypes of the inputs."""
        inputs = _symbolic(self._tfdist_state.inputs)
        return {"inputs": keras.saving.serialize_keras_object(inputs)} if self.built else None

    def build_from_config(self, config: dict[str, Any]) -> None:
        """Builds the model from the result of `get_build_config`."""
        build_for(self, keras.saving.deserialize_keras_object(config["inputs"]))


def num_stages_of(model: keras.Model) -> int:
    """Returns the number of pipeline stages in the layout of a model's strategy."""
    strategy = compat.strategy_of(model)
    return strategy.extended.groups.layout.pipeline if is_synchronous(strategy) else 1


def build_for(model: PipelineModel, inputs: Any) -> None:
    """Builds an unbuilt model for a structure of tensors, arrays or specs."""
    if not model.built:
        symbolic = keras.tree.map_structure(
            lambda x: keras.KerasTensor((None, *x.shape[1:]), x.dtype), inputs
        )
        model._tfdist_state.inputs = symbolic
        model.build(keras.tree.map_structure(lambda x: x.shape, symbolic))


def call_stage(model: PipelineModel, stage: int, inputs: Any, training: bool) -> Any:
    """Calls the blocks of one stage."""
    with compat.replaced(model._tfdist_state, active=_blocks_of(model, stage)):
        return model(inputs, training=training)


def _blocks_of(model: PipelineModel, stage: int) -> slice:
    return slice(sum(model._tfdist_sizes[:stage]), sum(model._tfdist_sizes[: stage + 1]))


def _converted(value: Any, declared: keras.KerasTensor) -> Any:
    """Adapts the dtype and a missing last axis of size 1, as a `keras.Sequential` does."""
    value = keras.ops.convert_to_tensor(value, declared.dtype)
    return value[..., None] if value.shape.rank == declared.ndim - 1 and declared.shape[-1] == 1 else value


def _symbolic(inputs: Any) -> Any:
    return keras.tree.map_structure(
        lambda x: None if x is None else keras.KerasTensor(x.shape, x.dtype), inputs
    )


def _is_count(value: object) -> bool:
    return type(value) is int and value > 0
