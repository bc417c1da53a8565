"""One compiled step, and the host's code that feeds it."""

from __future__ import annotations

import functools
from typing import Any

import keras
import tensorflow as tf

from tfdist_ext._src.step.analysis import source_lines
from tfdist_ext._src.step.analysis.verdict import Verdict
from tfdist_ext._src.synchronous.tpu import core_step, failures
from tfdist_ext._src.synchronous.tpu.core_step import Division
from tfdist_ext._src.synchronous.tpu.host_batches import Batch

_STATIC = tf.distribute.RunOptions(experimental_enable_dynamic_batch_size=False)
_Tensors = list[tf.Tensor]


class Program:
    """A step for batches of one kind. Creating it traces the step; see `core_step.run`.

    Attributes:
        operations: Those that run on the TPU, including the ones in branches and loops.
    """

    def __init__(self, model: keras.Model, method: str, verdict: Verdict, division: Division, batch: Batch):
        self._model, self._method, self._verdict, self._division = model, method, verdict, division
        self._like = Batch(batch.structure, [])
        self._shapes = [[None, *x.shape[1:]] if division.is_padded else list(x.shape) for x in batch.tensors]
        # The structure of the step's result, whose tensors are returned as a list.
        self._result: Any = None
        self.operations: list[tf.Operation] = []
        specs = [tf.TensorSpec([None] * tensor.shape.rank, tensor.dtype) for tensor in batch.tensors]
        self._step = tf.function(self._distributed, autograph=False).get_concrete_function(specs)
        self._steps = tf.function(self._loop, autograph=False)
        self._specs, self._has_run = specs, False

    def run(self, batch: Batch) -> Any:
        """Runs a step, and returns its logs or predictions."""
        return self._packed(self._call(self._step, batch.tensors))

    def run_several(self, batch: Batch, iterator: Any, limit: int) -> tuple[Any, int, Batch | None]:
        """Runs up to `limit` steps without returning to Python: on a batch, and on the next ones of an iterator.

        Returns:
            The latest logs, the number of steps, and the batch that ended the run because it needs another program.
        """
        steps = self._steps.get_concrete_function(self._specs, iterator, tf.TensorSpec([], tf.int32))
        count, has_more, logs, tensors = self._call(steps, batch.tensors, iterator, tf.constant(limit))
        return self._packed(logs), int(count), Batch(batch.structure, tensors) if has_more else None

    def _call(self, function: Any, *arguments: Any) -> Any:
        try:
            result = function(*arguments)
        except tf.errors.OpError as error:
            if self._has_run or not failures.is_of_compiler(error):
                raise
            is_repeated = self._division.is_whole and self._model.distribute_strategy.num_replicas_in_sync > 1
            raise failures.of_compiler(self._model, self.operations, error, is_repeated) from error
        self._has_run = True
        return result

    def _packed(self, tensors: _Tensors) -> Any:
        remaining = iter(tensors)
        return keras.tree.map_structure(lambda x: next(remaining) if x is _Tensors else x, self._result)

    def _distributed(self, tensors: _Tensors) -> _Tensors:
        strategy, division = self._model.distribute_strategy, self._division
        size = tf.shape(tensors[0])[0] if division.is_padded else tf.constant(division.size)
        # From `ensure_shape`, the graph optimizer would conclude that every batch of a loop fits.
        tensors = list(map(tf.reshape, tensors, self._shapes_for(size)))
        if division.is_padded:
            tensors = [_padded(tensor, division.rows_per_part * division.count) for tensor in tensors]
        if division.count > 1:
            tensors = [
                strategy.experimental_distribute_values_from_function(functools.partial(_part, parts))
                for parts in (tf.split(tensor, division.count) for tensor in tensors)
            ]
        _, *results = tf.distribute.TPUStrategy.run(
            strategy, self._on_core, (size, *tensors), options=_STATIC
        )
        by_core = list(map(strategy.experimental_local_results, results))
        if self._method != "predict_step" or division.is_whole:
            return [copies[0] for copies in by_core]
        return [
            tf.concat(parts, 0)[: size * (tf.shape(parts[0])[0] // division.rows_per_part)]
            for parts in by_core
        ]

    def _on_core(self, size: tf.Tensor, *tensors: tf.Tensor) -> _Tensors:
        data, first = self._like.packed(list(tensors)), len(size.graph.get_operations())
        result = core_step.run(self._model, self._method, self._verdict, self._division, data, size)
        if any(tf.is_tensor(x) and x.dtype == tf.string for x in keras.tree.flatten(result)):
            raise failures.unsupported(
                self._model, "it returns strings", "Read them from the dataset instead."
            )
        self.operations = list(source_lines.with_inner(size.graph.get_operations()[first:]))
        self._result = keras.tree.map_structure(lambda x: _Tensors if tf.is_tensor(x) else x, result)
        # A program needs a result.
        return [size, *(tf.convert_to_tensor(x) for x in keras.tree.flatten(result) if tf.is_tensor(x))]

    def _shapes_for(self, size: tf.Tensor | int) -> list[list[Any]]:
        return [[size if length is None else length for length in shape] for shape in self._shapes]

    def _fits(self, tensors: _Tensors) -> tf.Tensor:
        size = tf.shape(tensors[0])[0] if self._division.is_padded else 1
        wanted = tf.nest.flatten(self._shapes_for(size))
        has_shapes = tf.reduce_all(tf.concat(list(map(tf.shape, tensors)), 0) == tf.stack(wanted))
        return has_shapes & (size > 0) & (size <= self._division.size)

    def _loop(self, tensors: _Tensors, iterator: Any, limit: tf.Tensor) -> Any:
        def fetch(previous: _Tensors) -> tuple[tf.Tensor, _Tensors]:
            element = iterator.get_next_as_optional()
            has_value = element.has_value()
            return has_value, tf.cond(
                has_value, lambda: Batch.of(element.get_value()).tensors, lambda: previous
            )

        def body(count: tf.Tensor, _: tf.Tensor, __: _Tensors, tensors: _Tensors) -> Any:
            logs = self._step(tensors)
            has_more, tensors = tf.cond(
                count + 1 < limit, lambda: fetch(tensors), lambda: (tf.constant(False), tensors)
            )
            return count + 1, has_more, logs, tensors

        logs = [tf.zeros([], output.dtype) for output in self._step.structured_outputs]
        scalar, unknown = tf.TensorShape([]), tf.TensorShape(None)
        return tf.while_loop(
            lambda _, has_more, __, tensors: has_more & self._fits(tensors),
            body,
            (tf.constant(0), tf.constant(True), logs, tensors),
            (scalar, scalar, [unknown] * len(logs), [spec.shape for spec in self._specs]),
        )


def _part(parts: _Tensors, context: tf.distribute.experimental.ValueContext) -> tf.Tensor:
    return parts[context.replica_id_in_sync_group]


def _padded(tensor: tf.Tensor, size: int) -> tf.Tensor:
    """Repeats the last example, whose results are as finite as those of the batch."""
    length = tf.shape(tensor)[0]
    rows = tf.minimum(tf.range(size), length - 1)
    padded = tf.cond(length == size, lambda: tensor, lambda: tf.gather(tensor, rows))
    return tf.ensure_shape(padded, [size, *tensor.shape[1:]])
