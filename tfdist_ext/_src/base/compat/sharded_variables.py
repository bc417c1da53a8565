"""How does a variable that lies in several parts act as one, for Keras and for gradient tapes?"""

from __future__ import annotations

import contextlib
import copy
import functools
import itertools
import weakref
from collections.abc import Callable, Sequence
from typing import Any

import keras
import numpy as np
import tensorflow as tf
from keras.src.backend.common import symbolic_scope
from keras.src.backend.tensorflow import random as keras_random
from tensorflow.python.checkpoint import tensor_callable
from tensorflow.python.distribute import sharded_variable
from tensorflow.python.eager import record as tape_record
from tensorflow.python.eager import tape as gradient_tape
from tensorflow.python.ops import resource_variable_ops

from tfdist_ext._src.base.compat import patches
from tfdist_ext._src.base.compat.keras_models import current_stateless_scope
from tfdist_ext._src.base.compat.keras_optimizers import replaced
from tfdist_ext._src.base.compat.large_variables import saving_in_slices
from tfdist_ext._src.base.compat.strategies import DistributedVariable, ShardedVariable, parts_of
from tfdist_ext._src.base.compat.variable_initialization import initialization

_keys = itertools.count()
_by_key: weakref.WeakValueDictionary[int, CustomShardedVariable] = weakref.WeakValueDictionary()
_optimizers: weakref.WeakSet[keras.Optimizer] = weakref.WeakSet()


class _CustomSpec(sharded_variable.ShardedVariableSpec):
    """Keeps the layout through `tf.nest` and `tf.function`, which would rebuild a variable with contiguous shards."""

    value_type = property(lambda self: CustomShardedVariable)

    def __init__(self, key: int, *variable_specs: tf.TypeSpec):
        super().__init__(*variable_specs)
        self._key = key

    def _serialize(self) -> tuple[Any, ...]:
        return self._key, *self._variable_specs

    def _from_components(self, variables: list[tf.Variable]) -> CustomShardedVariable:
        original = _by_key[self._key]
        rebuilt = copy.copy(original)
        rebuilt.__dict__.update(_variables=list(variables), _original=original)
        return rebuilt


class CustomShardedVariable(ShardedVariable):
    """A `ShardedVariable` whose subclass decides which part of the whole `shape` is in which of `variables`."""

    spans_workers = False
    # Whether it is read, like a `tf.Variable`, where a branch or a function returns it or a loop carries it.
    converts_to_tensor = False

    def __init__(self, variables: list[tf.Variable], shape: tuple[int, ...], name: str):
        # TensorFlow rejects shards that differ along another axis than the first.
        is_by_rows = all(variable.shape[1:] == variables[0].shape[1:] for variable in variables)
        super().__init__(variables if is_by_rows else variables[:1], name=name)
        self._variables, self._shape = variables, tf.TensorShape(shape)
        if (
            not self.spans_workers
        ):  # Only a SavedModel needs it, and each variable takes a millisecond to create.
            self._saving_variable = resource_variable_ops.UninitializedVariable(
                shape=self._shape, dtype=self.dtype, name=name, trainable=variables[0].trainable
            )
        self._key = next(_keys)
        _by_key[self._key] = self

    @property
    def _type_spec(self) -> _CustomSpec:
        return _CustomSpec(self._key, *super()._type_spec._variable_specs)

    def read_value(self) -> tf.Tensor:
        """Returns the whole value."""
        raise NotImplementedError

    def split(self, value: Any) -> list[tf.Tensor]:
        """Returns the part of a whole value that belongs to each of `variables`."""
        raise NotImplementedError

    def check_exportable(self) -> None:
        """Raises an error if the variable cannot be part of a SavedModel."""

    def numpy(self) -> np.ndarray:
        """Returns the whole value."""
        return self.read_value().numpy()

    def _update(self, method: str, value: Any, *args: Any, **kwargs: Any) -> CustomShardedVariable:
        for shard, part in zip(self.variables, self.split(value), strict=True):
            getattr(shard, method)(part)
        return self

    assign = functools.partialmethod(_update, "assign")
    assign_add = functools.partialmethod(_update, "assign_add")
    assign_sub = functools.partialmethod(_update, "assign_sub")

    def _convert_variables_to_tensors(self) -> Any:
        return self.read_value() if self.converts_to_tensor else self

    def _serialize_to_tensors(self) -> dict[str, Any]:
        return {"VARIABLE_VALUE": _read_when_saved(self)}

    def _restore_from_tensors(self, restored: dict[str, tf.Tensor]) -> None:
        self.assign(restored["VARIABLE_VALUE"])

    def _copy_trackable_to_cpu(self, object_map: dict[Any, Any]) -> None:
        super()._copy_trackable_to_cpu(object_map)
        object_map[self] = self._type_spec._from_components(object_map[self].variables)

    def _export_to_saved_model_graph(self, *args: Any, **kwargs: Any) -> list[tf.Tensor]:
        self.check_exportable()
        return super()._export_to_saved_model_graph(*args, **kwargs)

    @classmethod
    def _overload_operator(cls, operator: str) -> None:
        setattr(cls, operator, lambda self, *args: getattr(tf.Tensor, operator)(self.read_value(), *args))


CustomShardedVariable._overload_all_operators()
tf.register_tensor_conversion_function(
    CustomShardedVariable,
    lambda value, dtype=None, **_: tf.convert_to_tensor(value.read_value(), dtype),
    priority=99,
)


@tf.experimental.dispatch_for_api(tf.nn.embedding_lookup, {"params": CustomShardedVariable, "ids": tf.Tensor})
def _embedding_lookup(params: Any, ids: Any, max_norm: float | None = None, name: str | None = None) -> Any:
    rows = params.sparse_read(ids)
    if max_norm is None:
        return rows
    return tf.clip_by_norm(rows, max_norm, axes=list(range(1 - params.shape.rank, 0)))


@tf.experimental.dispatch_for_api(
    tf.nn.safe_embedding_lookup_sparse, {"embedding_weights": CustomShardedVariable}
)
def _safe_lookup(*args: Any, **kwargs: Any) -> tf.Tensor:
    # TensorFlow's own dispatcher assumes contiguous shards.
    table = args[0] if args else kwargs.pop("embedding_weights")
    return tf.nn.safe_embedding_lookup_sparse(table.read_value(), *args[1:], **kwargs)


def stored_in(variable: keras.Variable, value: tf.Variable) -> contextlib.AbstractContextManager[None]:
    """Returns a context in which a Keras variable has the value and the shape of another `tf.Variable`."""
    return replaced(variable, _value=value, _shape=tuple(value.shape), _whole_shape=whole_shape(variable))


def whole_shape(variable: keras.Variable) -> tuple[int, ...]:
    """Returns the shape that a Keras variable has outside of `stored_in`."""
    return tuple(vars(variable).get("_whole_shape", variable.shape))


def current_component(variable: tf.Variable) -> tf.Variable:
    """Returns the copy of a mirrored variable that the current replica or update uses."""
    return variable._get_on_device_or_primary() if isinstance(variable, DistributedVariable) else variable


def table_of(layer: keras.layers.Embedding) -> keras.Variable | None:
    """Returns the table of an embedding layer, or None if LoRA or quantization changes its lookups."""
    return None if layer.lora_enabled or layer.quantization_mode else vars(layer).get("_embeddings")


def stateless_seed(seed: int | keras.random.SeedGenerator) -> tf.Tensor:
    """Returns the seed that Keras passes to TensorFlow's stateless random operations."""
    return keras_random._cast_seed(keras_random.draw_seed(seed))


def describe_initial_values(describe: Callable[..., Callable[[], Any]]) -> None:
    """Has Keras pass `describe(initializer, shape, dtype, path)` as `initial_value` in the scope of a strategy."""
    initialization().describe = describe


def record_read(variable, value) -> None:
    """Tells the active gradient tapes that `value` is what reading `variable` gave.

    Args:
        variable: `tf.Variable`, or a `ShardedVariable`, whose first shard then stands for it.
        value: Tensor that was not computed from the variable in this graph.
    """
    source = parts_of(variable)[0]
    gradient_tape.variable_accessed(source)
    tape_record.record_operation("ReadVariableOp", [value], [source.handle], lambda gradient: [gradient])


def record_row_read(variable, rows, to_gradient) -> None:
    """Like `record_read`, for rows: `to_gradient` turns the gradient of the rows into that of the variable."""
    source = parts_of(variable)[0]
    gradient_tape.variable_accessed(source)
    tape_record.record_operation(
        "ReadVariableOp", [rows], [source.handle], lambda gradient: [to_gradient(gradient)]
    )


def with_row_gradient(
    variable: Any,
    rows: tf.Tensor,
    others: Sequence[tf.Tensor],
    backward: Callable[[tf.Tensor], Sequence[tf.Tensor]],
    to_gradient: Callable[[tf.Tensor], Any],
    in_function: bool,
) -> tf.Tensor:
    """Like `record_row_read`, for rows that may also come from other tensors. Returns the rows.

    Args:
        variable: The table, or None if it has no gradient.
        rows: The rows.
        others: The other tensors.
        backward: Turns the gradient of the rows into the argument of `to_gradient` and the gradients of `others`.
        to_gradient: Returns the gradient of the table.
        in_function: Whether tapes outside the function that is being traced get these gradients too.
    """
    sources = [] if variable is None else parts_of(variable)[:1]
    first = 1 - len(sources)
    if in_function:
        with no_recording():
            # The gradient of a function follows its operations, so this one reads no row and receives their gradient.
            none = tf.compat.v1.placeholder_with_default(tf.zeros([0], tf.int32), [None])
            reads = [
                tf.raw_ops.ResourceGather(resource=s.handle, indices=none, dtype=s.dtype) for s in sources
            ]
            rows = tf.identity_n([rows, *reads, *others])[0]
        for read in reads:
            read.op._gradient_function = lambda op, dy: (to_gradient(dy), None)
        rows.op._gradient_function = lambda op, dy, *_: (None, *backward(dy)[first:])

    def gradients(dy: tf.Tensor) -> list[Any]:
        values, *rest = backward(dy)
        return [*(to_gradient(values) for _ in sources), *rest]

    for source in sources:
        gradient_tape.variable_accessed(source)
    tape_record.record_operation("ReadVariableOp", [rows], [*(s.handle for s in sources), *others], gradients)
    return rows


def is_inferring_shapes() -> bool:
    """Returns whether Keras traces a layer only to build it, or for the shapes of its results."""
    return symbolic_scope.in_symbolic_scope()


def run_independently(op: tf.Operation) -> None:
    """Exempts a stateful operation from the program order of the `tf.function` that is being traced."""
    if (order := getattr(op.graph, "experimental_acd_manager", None)) is not None:
        order.run_independently(op)


def reading_iterations_once(optimizer: keras.Optimizer) -> contextlib.AbstractContextManager[None]:
    """Has a built-in optimizer read its step counter once, since each read is a transfer to the task of a shard."""
    original = optimizer._backend_update_step

    def update(*args: Any) -> None:
        with replaced(optimizer, _iterations=tf.convert_to_tensor(optimizer._iterations)):
            original(*args)

    is_built_in = type(optimizer).__module__.startswith("keras.")
    return replaced(optimizer, _backend_update_step=update if is_built_in else original)


def is_tape_recording() -> bool:
    """Returns whether a gradient tape is recording on this thread."""
    return tape_record.could_possibly_record()


def no_recording():
    """Returns a context in which gradient tapes record nothing."""
    return tape_record.stop_recording()


def let_keras_variables_be_sharded() -> None:
    """Teaches Keras variables and optimizers that a value may be a `ShardedVariable`."""
    patches.replace_property(keras.Variable, "handle", _stored_handle)
    patches.replace(keras.Variable, "__array__", _as_array)
    patches.replace(keras.Variable, "_serialize_to_tensors", _serializing)
    patches.replace(keras.Variable, "_restore_from_tensors", _restoring)
    patches.replace(patches.KerasTensorFlowOptimizer, "_var_key", _keyed)
    patches.replace(
        patches.KerasTensorFlowOptimizer, "_overwrite_model_variables_with_average_value", _averaged
    )


def _stored_handle(original: property) -> property:
    """Returns a `handle` that ignores the tensors which a distributed step shows in place of a variable's value."""

    def handle(variable: keras.Variable) -> tf.Tensor:
        value = variable._value
        if isinstance(value, ShardedVariable):
            return value.variables[0].handle
        is_in_step = type(current_stateless_scope()).__module__.startswith("tfdist_ext.")
        if is_in_step or getattr(value, "_distribute_strategy", None) is not None:
            return value.handle
        return original.__get__(variable)

    return property(handle)


def _as_array(original):
    def array(self, dtype=None, **kwargs):
        if isinstance(self._value, ShardedVariable):
            return self._value.numpy() if dtype is None else self._value.numpy().astype(dtype)
        return original(self, dtype, **kwargs)

    return array


def optimizers_built_for(variable: keras.Variable) -> list[keras.Optimizer]:
    """Returns the live optimizers that were built for a variable after `let_keras_variables_be_sharded`."""
    built = [optimizer for optimizer in list(_optimizers) if optimizer.built]
    return [one for one in built if any(trained is variable for trained in one._trainable_variables)]


def _keyed(original):
    def var_key(self, variable):
        _optimizers.add(self)  # Keras calls this in `build`.
        value = variable._value if isinstance(variable, keras.Variable) else variable
        return (
            value.variables[0]._unique_id if isinstance(value, ShardedVariable) else original(self, variable)
        )

    return var_key


def _averaged(original):
    def overwrite_with_average(self, trainable_variables):
        known = self._trainable_variables
        if not any(isinstance(getattr(v, "_value", None), ShardedVariable) for v in known):
            original(self, trainable_variables)
            return
        average_of = dict(zip(map(id, known), self._model_variables_moving_average, strict=True))
        for variable in trainable_variables:
            average = average_of[id(variable)]
            if isinstance(variable._value, CustomShardedVariable) and variable._value.spans_workers:
                variable._value.assign(average._value)
            elif isinstance(variable._value, ShardedVariable):
                for shard, source in zip(variable._value.variables, average._value.variables, strict=True):
                    with tf.device(shard.device):
                        shard.assign(source.read_value())
            elif average is not None:
                variable.assign(average)

    return overwrite_with_average


def _read_when_saved(value: ShardedVariable) -> tensor_callable.Callable:
    def read() -> tf.Tensor:
        with saving_in_slices():
            return tf.convert_to_tensor(value)

    # On a device without a task, the whole value would be gathered in a `tf.function`.
    spans_workers = isinstance(value, CustomShardedVariable) and value.spans_workers
    return tensor_callable.Callable(
        read, value.dtype, value.variables[0].device if spans_workers else "/device:CPU:0"
    )


def _serializing(original):
    def serialize_to_tensors(self):
        if not isinstance(self._value, ShardedVariable):
            return original(self)
        return {"VARIABLE_VALUE": _read_when_saved(self._value)}

    return serialize_to_tensors


def _restoring(original):
    def restore_from_tensors(self, restored_tensors):
        if not isinstance(self._value, ShardedVariable):
            return original(self, restored_tensors)
        self._value.assign(restored_tensors["VARIABLE_VALUE"])
        return self._value

    return restore_from_tensors
