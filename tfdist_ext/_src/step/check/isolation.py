"""Keeps a trial from changing anything, and fixes what may differ between the parts of a batch and the whole."""

from __future__ import annotations

import contextlib
import functools
import logging
from collections.abc import Callable, Iterator
from typing import Any

import keras
import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.step.keras import batch_statistics, known_code, longest_examples

_Operation = Callable[..., Any]
_EFFECTS = (
    "assign_add_variable_op", "assign_sub_variable_op", "assign_variable_op", "iterator_get_next",
    "iterator_get_next_as_optional", "iterator_get_next_sync", "lookup_table_import_v2", "lookup_table_insert_v2",
    "lookup_table_remove_v2", "resource_scatter_add", "resource_scatter_div", "resource_scatter_max",
    "resource_scatter_min", "resource_scatter_mul", "resource_scatter_nd_add", "resource_scatter_nd_max",
    "resource_scatter_nd_min", "resource_scatter_nd_sub", "resource_scatter_nd_update", "resource_scatter_sub",
    "resource_scatter_update", "resource_strided_slice_assign",
)  # fmt: skip
# Above the usual rates of dropout, so that gradients pass.
_NOISE = 0.75


class UncheckableStep(BaseException):  # The user's code must not catch it.
    """A trial cannot go on without an effect, or without the other workers. The message is the reason."""


def _reject(name: str, operation: _Operation, arguments: dict[str, Any]) -> None:
    raise UncheckableStep(f"it calls `{name}`")


def _skip_output(name: str, operation: _Operation, arguments: dict[str, Any]) -> Any:
    """Skips prints, and Python functions that are called for their effect alone."""
    return operation(**arguments) if arguments.get("Tout") else None


def _read_generator(name: str, operation: _Operation, arguments: dict[str, Any]) -> tf.Tensor:
    return tf.zeros([3], tf.int64)


def _fixed_noise(name: str, operation: _Operation, arguments: dict[str, Any]) -> tf.Tensor:
    """Returns a draw whose values do not depend on their position, and thus not on how the batch is split."""
    if "shuffle" in name:
        return tf.identity(arguments["value"])
    if "multinomial" in name:
        best = tf.argmax(arguments["logits"], 1, arguments.get("output_dtype") or tf.int64)
        return tf.repeat(best[:, None], arguments["num_samples"], axis=1)
    like = operation(**arguments)
    if "probs" in arguments:
        value = tf.round(arguments["counts"] * arguments["probs"])
    else:
        value = next(
            (arguments[key] for key in ("minval", "alpha", "rate", "lam", "means") if key in arguments),
            _NOISE,
        )
    return tf.broadcast_to(tf.cast(value, like.dtype), tf.shape(like))


def _is_relevant(record: logging.LogRecord) -> bool:
    """Drops the warnings about `tf.function` that vectorized code causes only because a trial runs eagerly."""
    return not any(text in str(record.msg) for text in ("behavior was disabled", "tf.function retracing"))


def trial_rows(table: Any, ids: tf.Tensor, read: Callable[[tf.Tensor], tf.Tensor]) -> tf.Tensor:
    """Looks up a sharded table through a function of flat IDs, with a sparse gradient for the whole table."""
    flat = tf.reshape(tf.cast(ids, tf.int64), [-1])
    with compat.no_recording():
        rows = read(flat)
    compat.record_row_read(
        table, rows, lambda dy: tf.IndexedSlices(tf.convert_to_tensor(dy), flat, table.shape)
    )
    return tf.reshape(rows, [*ids.shape, *table.shape[1:]])


@contextlib.contextmanager
def on_thread() -> Iterator[None]:
    """Isolates the operations of this thread."""
    with (
        compat.intercepting_operations(_EFFECTS, _reject),
        compat.intercepting_operations(("print_v2", *compat.PYTHON_FUNCTIONS), _skip_output),
        compat.intercepting_operations(("rng_read_and_skip",), _read_generator),
        compat.intercepting_operations(compat.RANDOM_FUNCTIONS, _fixed_noise),
        batch_statistics.intercepting(),
        longest_examples.intercepting(),
        tf.summary.record_if(False),
    ):
        yield


@contextlib.contextmanager
def of_model(model: keras.Model) -> Iterator[None]:
    """Runs inner `tf.function`s eagerly, and batch normalization with its moving statistics."""
    with contextlib.ExitStack() as stack:
        stack.callback(tf.config.run_functions_eagerly, tf.config.functions_run_eagerly())
        tf.config.run_functions_eagerly(True)
        stack.callback(tf.get_logger().removeFilter, _is_relevant)
        tf.get_logger().addFilter(_is_relevant)
        for layer in compat.layers_of(model):
            if isinstance(layer, keras.layers.BatchNormalization) and known_code.is_known(layer.call):
                stack.enter_context(compat.replaced(layer, call=_in_inference(layer.call)))
        yield


def _in_inference(original: _Operation) -> _Operation:
    @functools.wraps(original)
    def call(inputs: tf.Tensor, training: bool | None = None, mask: tf.Tensor | None = None) -> tf.Tensor:
        return original(inputs, training=False, mask=mask)

    return call
