"""Places the forward and backward pass of a traced step on its worker's GPU, and has XLA compile it.

A worker's function runs on its CPU, where batches are read and variables and gradients are packed. After the step is
traced, its operations are assigned to the GPU. Soft placement returns those to the CPU that have no GPU kernel, and all
of them on a worker without a GPU, so one trace serves every worker.
"""

from __future__ import annotations

import contextlib
import dataclasses
import functools
from collections.abc import Iterator, Sequence
from typing import Any

import keras
import tensorflow as tf
from absl import logging

from tfdist_ext._src.base import compat
from tfdist_ext._src.parameter_server.program import xla_program
from tfdist_ext._src.step.keras.draws import compiling

# Without a task, these name the devices of the worker that runs the function.
HOST, GPU = "/device:CPU:0", "/device:GPU:0"


@dataclasses.dataclass(frozen=True, kw_only=True)
class Target:
    """Where and how the workers run a step.

    Attributes:
        name: Names the step in messages.
        has_gpus: Whether a worker has a GPU.
        has_cpus: Whether a worker has none.
        compiles: Whether XLA compiles the step.
    """

    name: str
    has_gpus: bool
    has_cpus: bool
    compiles: bool = False

    @classmethod
    def of(cls, strategy: Any, model: keras.Model | None = None) -> Target:
        """Returns the target of a model's steps, or without one, of a scheduled step."""
        count = strategy.extended.num_gpu_workers
        return cls(
            name="the scheduled step" if model is None else f"model `{model.name}`",
            has_gpus=count > 0,
            has_cpus=count < strategy.num_workers,
            compiles=model is not None and bool(model.jit_compile),
        )

    def with_xla(self) -> Target:
        """Returns the target of a step that is a `tf.function` with `jit_compile=True`, or runs one."""
        return dataclasses.replace(self, compiles=True)


class StepOperations:
    """The operations of one trace of a step. Those that were given a device, such as pulls, keep it.

    Args:
        target: Where and how they run.
        data: The batch.
    """

    def __init__(self, target: Target, data: Any):
        self._target = target
        self._is_dense = not any(
            isinstance(x, (tf.RaggedTensor, tf.SparseTensor)) for x in tf.nest.flatten(data)
        )
        self._operations: list[tf.Operation] = []

    @contextlib.contextmanager
    def recording(self) -> Iterator[None]:
        """Encloses the step."""
        graph = tf.compat.v1.get_default_graph()
        first, is_mixed = len(graph.get_operations()), self._target.has_gpus and self._target.has_cpus
        with (
            compat.avoiding_gpu_only_operations() if is_mixed else contextlib.nullcontext(),
            compiling.with_xla() if self._target.compiles else contextlib.nullcontext(),
            compat.compilable_control_flow() if self._target.compiles else contextlib.nullcontext(),
        ):
            yield
        self._operations = [op for op in graph.get_operations()[first:] if op.type != "Placeholder"]

    def finish(
        self, outputs: Sequence[tf.Tensor], varying: Sequence[tf.Tensor], asks_for_xla: bool = False
    ) -> list[tf.Tensor]:
        """Places and compiles the step, and returns its outputs on the worker's CPU.

        Args:
            outputs: All results of the step that are still needed.
            varying: The rows of tables, whose number differs from batch to batch.
            asks_for_xla: Whether the step itself has asked to be compiled.
        """
        target = self._target.with_xla() if asks_for_xla else self._target
        if not (target.has_gpus or target.compiles):
            return list(outputs)
        with tf.device(HOST):
            outputs = [tf.identity(output) for output in outputs]
        unplaced = [op for op in self._operations if not op.device]
        if target.compiles:
            with tf.device(GPU if target.has_gpus else HOST):
                self._compile(target, unplaced, varying)
        for op in unplaced if target.has_gpus else ():
            compat.set_device(op, GPU)
        return outputs

    def _compile(self, target: Target, unplaced: list[tf.Operation], varying: Sequence[tf.Tensor]) -> None:
        operations = xla_program.with_stable_shapes(unplaced, self._operations, varying)
        obstacles = (
            xla_program.replace(operations, self._operations)
            if self._is_dense
            else ["ragged or sparse inputs"]
        )
        if obstacles:
            xla_program.cluster(operations)
            _report(target, ", ".join(obstacles))


@functools.cache
def _report(target: Target, obstacles: str) -> None:
    logging.warning(
        "XLA cannot compile %s in %s, so only the operations around it are compiled, which is slower. Move that code "
        "into the input pipeline. Or pass `jit_compile=False`, which also changes the random numbers.",
        *(obstacles, target.name),
    )
