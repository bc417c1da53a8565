"""Implements `tfdist_ext.batch`."""

from __future__ import annotations

import functools
from collections.abc import Callable, Sequence
from typing import Any, TypeVar, cast

import keras
import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.step import replica_state
from tfdist_ext._src.step.analysis import annotate, call_sites
from tfdist_ext._src.step.analysis import trace as trace_lib
from tfdist_ext._src.step.batch import stock_replicas
from tfdist_ext._src.step.keras import adjustments, known_code, replica_collectives

_Target = TypeVar("_Target")
_Function = TypeVar("_Function", bound=Callable[..., Any])


def _across_replicas(
    name: str,
    tensor: Any,
    local: Callable[[tf.Tensor], tf.Tensor],
    distributed: Callable[[replica_state.ReplicaState, tf.Tensor], tf.Tensor],
    stock: Callable[[tf.distribute.ReplicaContext, tf.Tensor], tf.Tensor],
) -> tf.Tensor:
    if isinstance(tensor, keras.KerasTensor):
        raise TypeError(f"`{name}` received a KerasTensor. Call it inside a layer, a loss or a step.")
    tensor = tf.convert_to_tensor(tensor)
    trace, replica = trace_lib.current(), replica_state.current_replica()
    with call_sites.inside(name) as site:
        if trace is not None:
            result = annotate.with_unknown_length(tensor) if name == "gather" else local(tensor)
            return annotate.explicit(trace, name, site, tensor, result)
        if replica is None:
            context = tf.distribute.get_replica_context()
            if context is not None and context.num_replicas_in_sync > 1:
                return stock(context, tensor)
            return local(tensor)
        if replica.has_whole_batch or site in call_sites.verdict().unweighted:
            return local(tensor)
        return distributed(replica, tensor)


def _check_reduces_batch(name: str, tensor: Any, axis: int | Sequence[int] | None) -> None:
    if axis is not None and not {0, -len(keras.ops.convert_to_tensor(tensor).shape)} & set(
        tf.nest.flatten(axis)
    ):
        raise ValueError(f"Argument `axis` of `{name}` must include the batch axis, 0; received {axis!r}.")


def global_sum(
    tensor: tf.Tensor, axis: int | Sequence[int] | None = None, keepdims: bool = False
) -> tf.Tensor:
    """Like `tf.reduce_sum`, over the examples of all replicas. Differentiable.

    Runs on: every replica, outside of `tf.cond` and `tf.while_loop`.

    Args:
        tensor: Per-example values `[local_batch_size, ...]`, or a scalar that is a sum over the local examples.
        axis: Axes to reduce, including 0. None reduces all.
        keepdims: Whether to keep the reduced axes.

    Returns:
        The sum, the same on every replica.

    Raises:
        ValueError: `axis` does not include the batch axis.
    """
    _check_reduces_batch("global_sum", tensor, axis)
    local = functools.partial(tf.reduce_sum, axis=axis, keepdims=keepdims)
    return _across_replicas(
        "global_sum",
        tensor,
        local,
        lambda replica, x: replica_collectives.sums(replica, [local(x)])[0],
        lambda context, x: stock_replicas.total(context, local(x)),
    )


def global_mean(
    tensor: tf.Tensor, axis: int | Sequence[int] | None = None, keepdims: bool = False
) -> tf.Tensor:
    """Like `tf.reduce_mean`, over the examples of all replicas, however unevenly they are split. Differentiable.

    Runs on: every replica, outside of `tf.cond` and `tf.while_loop`.

    Args:
        tensor: Per-example floats `[local_batch_size, ...]`, or a scalar that is a mean over the local examples.
            TensorFlow's own strategies do not support the scalar.
        axis: Axes to reduce, including 0. None reduces all.
        keepdims: Whether to keep the reduced axes.

    Returns:
        The mean, the same on every replica.

    Raises:
        ValueError: `axis` does not include the batch axis.
    """
    _check_reduces_batch("global_mean", tensor, axis)

    def distributed(replica: replica_state.ReplicaState, x: tf.Tensor) -> tf.Tensor:
        if x.shape.rank == 0 and replica.share is not None:
            return replica_collectives.sums(replica, [x], power=1)[0]
        return adjustments.global_mean(replica, x, axis, keepdims)

    stock = functools.partial(stock_replicas.mean, axis=axis, keepdims=keepdims)
    return _across_replicas(
        "global_mean", tensor, lambda x: tf.reduce_mean(x, axis, keepdims), distributed, stock
    )


def gather(tensors: Any) -> Any:
    """Concatenates per-example tensors of all replicas, in the order of the global batch. Differentiable.

    Runs on: every replica, outside of `tf.cond` and `tf.while_loop`.

    In a Keras step, compute the loss on the result exactly as on one device. In a custom loop the replicas' gradients
    are summed, so multiply it by `local_batch_size / global_batch_size`, unless it is a Keras loss that averages.
    TensorFlow's own strategies sum the gradients in Keras steps too. A Keras loss that averages is right everywhere.

    Args:
        tensors: A dense tensor `[local_batch_size, ...]`, or a nested structure of them.

    Returns:
        The same structure with tensors `[global_batch_size, ...]`, the same on every replica.

    Raises:
        ValueError: A tensor is a scalar.
    """

    def distributed(replica: replica_state.ReplicaState, tensor: tf.Tensor) -> tf.Tensor:
        replica.recording.has_gathered = True
        return replica_collectives.gathered(replica, tensor, 0)

    def gather_one(tensor: Any) -> tf.Tensor:
        if not isinstance(tensor, keras.KerasTensor) and tf.convert_to_tensor(tensor).shape.rank == 0:
            raise ValueError(
                "`gather` needs a batch axis; received a scalar. Use `global_sum` or `global_mean`."
            )
        result = _across_replicas("gather", tensor, lambda x: x, distributed, stock_replicas.gathered)
        if result is not tensor:
            compat.attach(result, {name: gather_one(x) for name, x in compat.attachments_of(tensor).items()})
        return result

    return tf.nest.map_structure(gather_one, tensors)


def reduction(kind: str) -> Callable[[_Target], _Target]:
    """Declares how a custom step reduces its batch, instead of having the step analyzed.

    The declaration is checked on a few examples before the first step, but not proven. It covers the step's losses
    and the scalars that it logs. Assigned variables are combined according to their `aggregation`.

    Args:
        kind: "mean" for means over the local examples, values that are already global, and regularizers. "sum" for
            sums over the local examples, without regularizers. "global" to compute the whole batch on one replica,
            without a warning.

    Returns:
        A decorator for `train_step`, `test_step`, `predict_step` or `compute_loss`. Applied to a model or its class, it
        covers all steps.

    Raises:
        ValueError: `kind` is invalid.
    """
    if kind not in ("mean", "sum", "global"):
        raise ValueError(f'Argument `kind` must be "mean", "sum" or "global"; received {kind!r}.')

    def declare(target: _Target) -> _Target:
        setattr(target, known_code.DECLARATION, kind)
        return target

    return declare


def per_example(function: _Function) -> _Function:
    """Declares that row `i` of a function's outputs depends only on row `i` of its arguments.

    Use it for code that cannot be analyzed, such as `tf.py_function` or a custom operation. The rest of the step is
    still analyzed.

    Args:
        function: A function, or a method such as `Layer.call`, that takes all batch data as arguments and returns
            tensors of known rank.

    Returns:
        A function with the same behavior.
    """

    @functools.wraps(function)
    def declared(*args: Any, **kwargs: Any) -> Any:
        inputs = trace_lib.tensors_in((args, kwargs))
        outputs = function(*args, **kwargs)
        if trace := trace_lib.current():
            trace.trust(inputs, outputs, is_declared=True)
        return outputs

    setattr(declared, known_code.PER_EXAMPLE, True)
    return cast(_Function, declared)
