"""Sums gradients over the cores, and has the optimizer apply the sums as one device would.

On one device, the gradient of an embedding table has a row for each occurrence of an ID, and most optimizers square or
clip each of these rows separately. The cores then exchange the rows, or their sums and sums of squares if that is less.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Sequence
from typing import Any

import keras
import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.sharding import sparse_gradients
from tfdist_ext._src.step import replica_state
from tfdist_ext._src.step.capture import Application, Gradient
from tfdist_ext._src.step.cores import Cores, SummedContext
from tfdist_ext._src.step.keras import optimizers, repeated_ids
from tfdist_ext._src.step.replica_state import ReplicaState

# Their updates are linear in the gradient and in its square.
_WITH_TWO_MOMENTS = (
    keras.optimizers.Adagrad, keras.optimizers.Adam, keras.optimizers.AdamW, keras.optimizers.Lamb,
    keras.optimizers.Nadam, keras.optimizers.RMSprop, keras.optimizers.SGD,
)  # fmt: skip


def apply(replica: ReplicaState, cores: Cores, call: Application, own: Sequence[Gradient]) -> None:
    """Updates this core's variables with the sum of all cores' weighted gradients."""
    optimizer, pairs = call.optimizer, zip(call.variables, own, strict=True)
    parts = [_summable(replica, cores, optimizer, variable, gradient) for variable, gradient in pairs]
    totals = tf.nest.pack_sequence_as(parts, cores.sums(tf.nest.flatten(parts)))
    gradients, ratios = [], {}
    for variable, total in zip(call.variables, totals, strict=True):
        shape = tf.constant(list(variable.shape))
        if "indices" in total:
            gradients.append(tf.IndexedSlices(total["sum"], total["indices"], shape))
        elif "squares" in total:  # The root has the norm of the rows, and is scaled like them.
            root = tf.sqrt(total["squares"])
            gradients.append(tf.IndexedSlices(root, tf.range(variable.shape[0]), shape))
            ratios[id(compat.stored(variable))] = tf.math.divide_no_nan(total["sum"], root)
        else:
            gradients.append(total["sum"])

    def build() -> None:
        with replica.strategy.scope():
            optimizer.build(call.all_variables)

    if not optimizer.built:
        replica_state.outside_of_everything(build)
    with (
        SummedContext(replica.strategy, cores.index),
        compat.updating_with_static_shapes(optimizer),
        _with_two_moments(optimizer, ratios) if ratios else contextlib.nullcontext(),
    ):
        optimizers.apply_at_once(optimizer, gradients, call.variables, call.method)


def _summable(
    replica: ReplicaState,
    cores: Cores,
    optimizer: keras.Optimizer,
    variable: keras.Variable,
    gradient: Gradient,
) -> dict[str, tf.Tensor]:
    keeps_rows = repeated_ids.counts_occurrences(optimizer) and not sparse_gradients.is_summed(variable)
    # The shapes of a custom loop may be dynamic.
    if not (isinstance(gradient, tf.IndexedSlices) and keeps_rows) or replica.capture is None:
        return {"sum": replica.mask(tf.ensure_shape(gradient, variable.shape))}
    rows = tf.ensure_shape(gradient.values, [None, *variable.shape[1:]])
    indices, length = tf.cast(gradient.indices, tf.int32), variable.shape[0]
    if replica.has_whole_batch or repeated_ids.are_shared(variable):
        return {"sum": replica.mask(rows), "indices": cores.on_first(indices)}
    has_two_moments = type(optimizer) in _WITH_TWO_MOMENTS and not optimizer.clipvalue
    if has_two_moments and cores.count > 1 and cores.count * (indices.shape[0] or 0) > 2 * length:
        sums = (tf.math.unsorted_segment_sum(values, indices, length) for values in (rows, tf.square(rows)))
        return dict(zip(("sum", "squares"), sums, strict=True))
    return {"sum": cores.placed(rows), "indices": cores.placed(indices)}


@contextlib.contextmanager
def _with_two_moments(optimizer: keras.Optimizer, ratios: dict[int, tf.Tensor]) -> Iterator[None]:
    """Turns the roots of sums of squares, after they have been clipped, into sums whose square is that of the root."""
    original = optimizer.update_step

    def update_step(root: Gradient, variable: tf.Variable, learning_rate: tf.Tensor) -> None:
        ratio = ratios.pop(id(variable), None)
        if ratio is None or not isinstance(root, tf.IndexedSlices):  # Clipping may have summed the rows.
            original(root if ratio is None else root * ratio, variable, learning_rate)
            return
        gradient, squared = root.values * ratio, []

        def square(_: str, operation: Any, arguments: dict[str, Any]) -> tf.Tensor:
            if arguments["x"] is gradient:
                squared.append(arguments := arguments | {"x": root.values})
            return operation(**arguments)

        with compat.intercepting_operations(("square",), square):
            original(gradient, variable, learning_rate)
        assert squared or isinstance(optimizer, keras.optimizers.SGD), "Keras did not square the gradient."

    with compat.replaced(optimizer, update_step=update_step):
        yield
    assert not ratios, "Keras did not pass a table to `update_step`."
