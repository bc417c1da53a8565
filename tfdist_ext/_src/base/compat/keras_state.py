"""Exposes the private state of Keras objects that workers compare or save."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable, Iterator
from typing import Any

import keras
import tensorflow as tf
from keras.src.legacy.saving import legacy_h5_format
from keras.src.saving import saving_lib
from keras.src.utils import file_utils
from tensorflow.python.ops import lookup_ops
from tensorflow.python.saved_model import save

from tfdist_ext._src.base.compat.strategies import DistributedVariable

LookupTable = lookup_ops.LookupInterface
keras_saving = saving_lib
keras_h5_saving = legacy_h5_format
keras_files = file_utils
# `import tensorflow.saved_model` replaces the public module, so a patch there would be lost.
saved_model_saving = save

_BOOKKEEPING = ("_self_", "_compile", "_functional", "_nodes", "_operations", "_tfdist", "_tracked")


def sort_exported_variables(exported: object) -> None:
    """Orders the variables of a Keras export by their creation. Keras' order depends on memory addresses."""

    def creation(variable: tf.Variable) -> tuple[int, str]:
        name, _, number = str(variable._unique_id).rpartition("_")
        return int(number) if number.isdecimal() else -1, name

    variables = getattr(exported, "_all_variables", None)
    if isinstance(variables, list) and all(isinstance(variable, tf.Variable) for variable in variables):
        exported._all_variables = sorted(variables, key=creation)  # type: ignore[attr-defined]


def attribute_values(owner: object) -> list[tuple[str, object]]:
    """Returns the attributes of an object by name, without those that Keras and TensorFlow derive from others."""
    return [item for item in sorted(vars(owner).items()) if not item[0].startswith(_BOOKKEEPING)]


def collection_configs(layer: keras.Layer) -> tuple[dict[str, Any], dict[str, Any]] | None:
    """Returns the tables and the features of an `EmbeddingCollection` by name, or None for another layer."""
    if not isinstance(layer, keras.saving.get_registered_object("tfdist_ext>EmbeddingCollection") or ()):
        return None
    return layer._settings.tables, layer._settings.features  # `get_config` would serialize pretrained rows.


def hidden_settings(owner: object) -> dict[str, object]:
    """Returns the arguments of a built-in loss, or a layer's dtype policy, compiled loss and `keras.ops` calls."""
    if not isinstance(owner, keras.Layer):
        return dict(getattr(owner, "_fn_kwargs", {}))
    found: dict[str, object] = {"dtype_policy": owner.dtype_policy.name}
    loss = getattr(owner, "_compile_loss", None)
    if loss is not None:
        found.update(loss=loss._user_loss, loss_weights=loss._user_loss_weights)
    if (configs := collection_configs(owner)) is not None:
        # Like a `capacity`, the size of a table with raw IDs can grow.
        found["tables"] = [
            (name, t.raw_ids or t.input_dim, t.output_dim, t.trainable, t.min_count, t.eviction)
            for name, t in configs[0].items()
        ]
        found["features"] = [(name, *vars(feature).values()) for name, feature in configs[1].items()]
    if isinstance(owner, keras.Function):
        found["operations"] = [
            (node.operation, node.arguments.args, node.arguments.kwargs)
            for _, nodes in sorted(owner._nodes_by_depth.items())
            for node in nodes
            if not isinstance(node.operation, keras.Layer)
        ]
    return found


def read_without_copy(variable: tf.Variable) -> tf.Tensor:
    """Returns a tensor that shares the variable's buffer; ordinary reads copy a variable after a sparse access."""
    with tf.device(variable.device):
        if isinstance(variable, DistributedVariable):
            return variable.read_value_no_copy()
        return variable._read_variable_op(no_copy=True)


def first_epoch(model: keras.Model) -> int:
    """Returns the epoch at which a callback asked `fit` to resume, or 0."""
    return int(model._initial_epoch or 0)


def reopen_summary_writers(callback: keras.callbacks.TensorBoard) -> object:
    """Makes a callback write to its current `log_dir`. Returns its previous writers, which may still be in use."""
    previous, callback._writers = callback._writers, {}
    is_in_fit = getattr(callback, "_called_in_fit", False)
    keras.callbacks.TensorBoard.set_model(callback, callback.model)
    callback._called_in_fit = is_in_fit
    return previous


@contextlib.contextmanager
def overwriting_orbax_steps(callback: keras.callbacks.Callback) -> Iterator[None]:
    """Lets an `OrbaxCheckpoint` save the steps again that it had saved after the checkpoint of a resumed `fit`."""
    checkpointer, names = callback.checkpointer, ("save_checkpointables", "save_checkpointables_async")
    for name in names:
        setattr(checkpointer, name, functools.partial(getattr(checkpointer, name), overwrite=True))
    try:
        yield
    finally:
        for name in names:
            vars(checkpointer).pop(name, None)


@contextlib.contextmanager
def saving_with_orbax_if(callback: keras.callbacks.Callback, is_writer: Callable[[], bool]) -> Iterator[None]:
    """Makes an `OrbaxCheckpoint` skip its saves unless `is_writer` returns True."""
    original = callback._save_checkpoint

    def save(*args: Any, **kwargs: Any) -> None:
        if is_writer():
            original(*args, **kwargs)
        else:
            # Reading a sharded variable requires all workers.
            callback.model.get_state_tree(value_format="numpy_array")

    callback._save_checkpoint = save
    try:
        yield
    finally:
        vars(callback).pop("_save_checkpoint", None)
