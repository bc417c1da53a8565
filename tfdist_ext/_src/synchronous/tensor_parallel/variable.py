"""Creates and reads the weights of tensor-parallel layers."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable, Iterable, Iterator

import keras
import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.sharding.layout import RowLayout
from tfdist_ext._src.sharding.optimizer_plan import even_sizes
from tfdist_ext._src.sharding.partition import Partition, PartitionedInitializer
from tfdist_ext._src.sharding.storage import storage_of
from tfdist_ext._src.sharding.storage.base import Gradient
from tfdist_ext._src.sharding.storage.over_workers import OverWorkers
from tfdist_ext._src.sharding.worker_layout import FOR_ANY_MODEL, Layout
from tfdist_ext._src.step.analysis import trace as trace_lib
from tfdist_ext._src.step.keras.hooks import is_synchronous
from tfdist_ext._src.synchronous.sharded_variable import WorkerShardedVariable
from tfdist_ext._src.synchronous.tensor_parallel import split_tensors
from tfdist_ext._src.synchronous.tensor_parallel.split_tensors import Split

SplitAxes = Iterable[tuple[keras.Variable, int]]


class TensorSlices(OverWorkers):
    """The storage of a tensor-parallel weight. Each worker sums and updates only its slice of the gradient."""

    value: TensorParallelVariable

    def contribution(self, gradient: Gradient) -> tf.Tensor:
        """See `Storage`."""
        gradient = tf.convert_to_tensor(gradient)
        if gradient.shape == self.local_part.shape:  # A tape's zeros for an unconnected variable.
            return gradient
        return split_tensors.part_of(gradient, self.value.split_along())


class TensorParallelVariable(WorkerShardedVariable):
    """A weight that is split over the tensor-parallel workers. Steps see its value and its gradient whole."""

    storage_class = TensorSlices
    reads_by_rows = False  # Only a read of the whole value records a gradient.

    def split_along(self, axis: int | None = None) -> Split:
        """Returns the split of the variable, or of a tensor whose `axis` corresponds to the variable's."""
        axis = self.axis - self.shape.rank if axis is None else axis
        return Split(self.host, axis, tuple(self.layout.shard_sizes))

    def read_part(self) -> tf.Tensor:
        """Returns this worker's shard."""
        with compat.no_recording():
            value = compat.current_component(self.shard).read_value()
            value = tf.raw_ops.PreventGradient(input=value, message=split_tensors.NESTED_MESSAGE)
        if not tf.distribute.in_cross_replica_context():
            compat.record_row_read(
                self, value, lambda dy: split_tensors.joined(tf.convert_to_tensor(dy), self.split_along())
            )
        return value

    def read_value(self) -> tf.Tensor:
        """Gathers the whole value. Runs on every worker."""
        if trace_lib.current() is None:
            return split_tensors.joined(self.read_part(), self.split_along())
        with compat.no_recording():  # Never executed; the analysis only needs a weight of this shape.
            value = tf.broadcast_to(tf.reduce_sum(self.shard), self.shape)
        compat.record_read(self, value)
        return value


@contextlib.contextmanager
def splitting(layer: keras.Layer, split_axes: Callable[[], SplitAxes]) -> Iterator[None]:
    """Shards weights that are built in this context if the strategy is tensor-parallel.

    Args:
        layer: The layer that is being built.
        split_axes: Returns the weights to shard, each with its axis.
    """
    strategy = tf.distribute.get_strategy()
    if layer.built or not is_synchronous(strategy) or strategy.extended.groups.layout.tensor == 1:
        yield
        return
    host = strategy.extended.groups.tensor
    with keras.StatelessScope():  # Defers the creation of values.
        yield
        for variable, axis in split_axes():
            check_splittable(variable, axis, host.num_workers)
            sizes = even_sizes(variable.shape[axis], host.num_workers)
            wrap = functools.partial(
                PartitionedInitializer,
                partition=Partition(host, RowLayout.contiguous(sizes), axis),
                variable_class=TensorParallelVariable,
            )
            compat.wrap_initializer(variable, wrap)
    compat.allow_unfreezing(layer)


def check_splittable(variable: keras.Variable, axis: int, num_workers: int) -> None:
    """Raises `ValueError` if a weight cannot be split over so many workers."""
    if variable.shape[axis] < num_workers:
        problem = f"it has only {variable.shape[axis]} units, heads or rows"
    elif variable.constraint is not None:
        problem = "its constraint needs the whole value"
    elif variable.dtype not in ("bfloat16", "float32", "float64"):
        problem = f"weights of dtype {variable.dtype} are unsupported"
    else:
        return
    raise ValueError(
        f"`{variable.path}` cannot be split over {num_workers} tensor-parallel workers: {problem}. Use the ordinary "
        "Keras layer here."
    )


def check_model(model: keras.Model, layout: Layout) -> None:
    """Raises `ValueError` if the workers of a tensor-parallel layout would all compute the whole model."""
    if layout.tensor > 1 and not any(map(is_split, model.weights)):
        raise ValueError(
            f"Model `{model.name}` has no tensor-parallel weights for {layout} to split. Build it inside "
            "`strategy.scope()` from `tfdist_ext.layers.ColumnParallelDense` and related layers, or remove `tensor`. "
            + FOR_ANY_MODEL
        )


def is_split(variable: object) -> bool:
    """Returns whether the tensor-parallel workers hold different parts of a variable."""
    return isinstance(storage_of(variable), TensorSlices)


def split_of(variable: keras.Variable, axis: int | None = None) -> Split | None:
    """Like `TensorParallelVariable.split_along`; None if the layer must compute with the whole weight."""
    stored = compat.stored(variable)
    if not isinstance(stored, TensorParallelVariable) or trace_lib.current() is not None:
        return None
    return stored.split_along(axis)


def read_part(variable: keras.Variable) -> tf.Tensor:
    """Returns this worker's shard of a tensor-parallel weight, in the compute dtype."""
    stored = compat.stored(variable)
    with compat.without_autocast(variable):
        value = variable.value  # A stateless scope may substitute a tensor.
    part = stored.read_part() if value is stored else split_tensors.part_of(value, stored.split_along())
    return tf.cast(part, variable.dtype)
