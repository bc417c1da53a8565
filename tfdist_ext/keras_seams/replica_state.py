"""What does the code that runs on one replica have to know about its place in the global batch?

A `ReplicaState` is entered around every function that a strategy of this package runs on a replica. The seams of
Keras that depend on the replica (scaling a loss, drawing a seed, applying gradients) look it up here.
It is thread-local because TensorFlow traces each local replica in a thread of its own, and switches between
those threads in mid-trace at every `merge_call`.
"""

from __future__ import annotations

import concurrent.futures
import contextlib
import dataclasses
import threading
from typing import Any

import tensorflow as tf

from tfdist_ext import compat, deprecated
from tfdist_ext.keras_seams import reach
from tfdist_ext.step_analysis.verdict import Kind


class ForwardCollective(Exception):
    """A replica tried to communicate inside a branch that an empty replica does not take."""


class NeedsWholeBatch(Exception):  # noqa: N818 - a signal between two traces, not an error
    """A step needs more communication than the one exchange that the workers of a round can make."""


@deprecated.with_aliases
@dataclasses.dataclass
class ReplicaState:
    """The place of one replica in the current step.

    Inside a Keras step (`recorder` is set) every loss is kept as if it were a mean over the replica's own rows. The
    total is weighted by `share` where it passes `optimizer.scale_loss`, as in Keras' own step, else its gradients are.
    In a custom loop each Keras loss is weighted, and gradients are left alone.

    Attributes:
        strategy: The strategy that runs the function.
        replica: Index of this replica's sub-batch in the global batch, 0 <= replica < num_replicas.
        num_replicas: Number of replicas over all workers.
        share: Scalar float64 tensor, rows of this replica / rows of the global batch; None when the function
            got no distributed batch.
        num_rows: Scalar int64 tensor, rows of this replica; None with `share`.
        has_rows: Scalar bool tensor; None when it is known to be True.
        recorder: Object with `record_apply(replica, optimizer, gradients, variables)` that takes the place of the
            optimizer inside a Keras step, or None.
        guarded: True inside a branch that replicas without rows skip: nothing there may communicate.
        loss_weight: Scalar tensor that replaces `share` for the loss that a custom loop reduces right now, or None.
        rows: int64 tensor `[num_replicas]`, rows of every sub-batch; None with `share`.
        is_whole: True while losses and metrics run as written, without weights.
        weights: What `optimizer.scale_loss` multiplied losses of this step by; see `is_weighted`.
        added: What the model added to its losses so far: regularizers, and `add_loss`.
        reduces_loss: True while a loss of Keras is reduced, which is none of these.
        in_compiled_loss: True while Keras computes what `compile(loss=...)` asked for.
        logged_rows: Meanwhile, the scalar by which it weights the logged loss of an output; None for all batches alike.
        verdict: `verdict.Verdict` on the step, or None: how its parts combine.
        num_applications: How often gradients were applied so far in the step.
        stream_index: Scalar int64 tensor in place of `replica` for random streams, known only when the step runs.
        used_stream_index: True once a random stream asked for `stream_index`.
        pulled: The variables that a worker pulled from parameter servers, or None.
        round_size: Pushes of a step under parameter servers, as far as it is known before they are there.
        merges: Whether a step may be made of several pushes there, each computed by itself.
        reductions: There, how each loss was reduced: `("sum" | "mean" | "own" | "whole", denominator, name or None)`.
        other_metrics: There, names of metrics whose functions are no mean and no sum over the rows of a batch.
        feeds_sum: True while a metric is fed a sum over rows by its function.
        ways: There, by id of a metric's variable how its changes in the pushes of a round combine, if not added:
            "averaged", or "of rows" where each is a sum over rows times the rows.
        round: There, what tells a push of the others of its round, with `rows_of_all` and `total_of_all`; or None.
        in_loss_object: True inside a `keras.losses.Loss`, whose result is weighted after it returns.
        has_whole_batch: True while the replica computes on the global batch, so that collectives are the identity.
        has_gathered: True once the step has called `tfdist_ext.batch.gather`.
        calls_collectives: Under parameter servers, True once the step has called a collective.
    """

    strategy: Any
    index: int
    num_replicas: int
    share: tf.Tensor | None = None
    num_rows: tf.Tensor | None = None
    has_rows: tf.Tensor | None = None
    recorder: Any = None
    guarded: bool = False
    loss_weight: tf.Tensor | None = None
    rows: tf.Tensor | None = None
    is_whole: bool = False
    weights: list = dataclasses.field(default_factory=list)
    added: list = dataclasses.field(default_factory=list)
    reduces_loss: bool = False
    in_compiled_loss: bool = False
    logged_rows: tf.Tensor | None = None
    verdict: Any = None
    num_applications: int = 0
    stream_index: tf.Tensor | None = None
    used_stream_index: bool = False
    pulled: Any = None
    round_size: int = 1
    merges: bool = False
    reductions: list = dataclasses.field(default_factory=list)
    other_metrics: list[str] = dataclasses.field(default_factory=list)
    feeds_sum: bool = False
    ways: dict[int, str] = dataclasses.field(default_factory=dict)
    round: Any = None
    in_loss_object: bool = False
    has_whole_batch: bool = False
    has_gathered: bool = False
    calls_collectives: bool = False

    @property
    def has_other_parts(self) -> bool:
        """True where other replicas, or other pushes of a round, compute parts of the same batch."""
        return self.round_size > 1 or (self.num_replicas > 1 and self.share is not None)

    @property
    def is_declared(self) -> bool:
        """True where the user declared the reduction of the step."""
        return self.verdict is not None and self.verdict.declared is not None

    @property
    def is_declared_sum(self) -> bool:
        """True where the user declared the losses to be sums, so that gradients are never weighted."""
        return self.verdict is not None and self.verdict.declared is Kind.SUM

    @property
    def num_believed(self) -> int:
        """How many replicas TensorFlow believes there are."""
        return 1 if self.pulled is not None else self.num_replicas

    @property
    def weighs_total(self) -> bool:
        """True inside a Keras step: the total loss or its gradients are weighted, not each loss."""
        return self.recorder is not None

    def mask(self, value):
        """Returns `value`, or zeros of its shape when this replica has no rows."""
        if self.has_rows is None:
            return value
        if isinstance(value, tf.IndexedSlices):
            # No rows at all: a lazy optimizer would also update rows whose gradient is zero.
            count = tf.where(self.has_rows, tf.int32.max, 0)
            return tf.IndexedSlices(value.values[:count], value.indices[:count], value.dense_shape)
        return tf.where(self.has_rows, value, tf.zeros_like(value))


class _Replicas(threading.local):
    def __init__(self):
        self.stack: list[ReplicaState | None] = []


_replicas = _Replicas()


def current_replica() -> ReplicaState | None:
    """Returns the innermost replica state of this thread, or None outside a replica function."""
    return _replicas.stack[-1] if _replicas.stack else None


@contextlib.contextmanager
def entered(replica: ReplicaState | None):
    """Makes `replica` the current one; None hides the outer one (for the code that applies gradients)."""
    _replicas.stack.append(replica)
    try:
        yield replica
    finally:
        _replicas.stack.pop()


@contextlib.contextmanager
def outside_of_replica():
    """Hides the replica state and the Keras stateless scope: what runs inside assigns variables for real."""
    scope = compat.current_stateless_scope()
    compat.set_stateless_scope(None)
    try:
        with entered(None):
            yield
    finally:
        compat.set_stateless_scope(scope)


def outside_of_everything(function):
    """Calls a function in a thread of its own: no graph, strategy, replica or Keras scope is in force there."""
    with concurrent.futures.ThreadPoolExecutor(1, thread_name_prefix="tfdist_ext-outside") as executor:
        return executor.submit(function).result()


def distributed_replica() -> ReplicaState | None:
    """Returns the current replica where there is a share to weigh by, else None."""
    replica = current_replica()
    if replica is None or replica.num_replicas == 1 or replica.share is None:
        return None
    return replica


def is_weighted(replica: ReplicaState, gradient) -> bool:
    """Returns True where a gradient is that of a loss which `optimizer.scale_loss` has weighted already.

    A step may scale one of its losses and not the other, and apply the gradients of one loss with two optimizers.
    """
    if not replica.weights:
        return replica.is_declared_sum
    tensor = gradient.values if isinstance(gradient, tf.IndexedSlices) else gradient
    if not tf.is_symbolic_tensor(tensor):
        return True
    return any(
        weight.graph is not tensor.graph or reach.depends_on(tensor, weight) for weight in replica.weights
    )


def scale_loss(value, original):
    """Weights a mean loss of one replica, in a custom loop; a step weights the total instead."""
    replica = distributed_replica()
    if replica is None:
        return original(value)
    if replica.weighs_total or replica.is_whole:
        return value
    weight = replica.share if replica.loss_weight is None else replica.loss_weight
    return value * tf.cast(weight, value.dtype)


def unscale_loss(value, original):
    """Undoes `scale_loss` for the loss that is shown; an empty replica shows 0."""
    replica = distributed_replica()
    if replica is None:
        return original(value)
    if replica.weighs_total or replica.is_whole:
        return value
    return tf.math.divide_no_nan(value, tf.cast(replica.share, value.dtype))


def weighted_by_share(replica: ReplicaState | None, gradient):
    """Returns a gradient of a step's loss in the form in which a plain sum over replicas is right."""
    if replica is None or not replica.weighs_total or replica.share is None or is_weighted(replica, gradient):
        return gradient
    return times(gradient, replica.share)


def gradients_of_application(replica: ReplicaState | None, gradients) -> list:
    """Returns the gradients that a step applies now, each in the form in which a plain sum over replicas is right."""
    if replica is None:
        return list(gradients)
    index, replica.num_applications = replica.num_applications, replica.num_applications + 1
    if replica.verdict is not None and replica.verdict.is_sum(index):
        return [over_share(replica, gradient) for gradient in gradients]
    return [weighted_by_share(replica, gradient) for gradient in gradients]


def over_share(replica: ReplicaState, gradient):
    """Returns a gradient as it was before its loss was weighted."""
    if not is_weighted(replica, gradient):
        return gradient
    return times(gradient, tf.math.divide_no_nan(tf.ones([], tf.float64), replica.share))


def times(value, factor):
    """Returns a tensor or `tf.IndexedSlices` times a scalar of any float type."""
    if isinstance(value, tf.IndexedSlices):
        return tf.IndexedSlices(times(value.values, factor), value.indices, value.dense_shape)
    return value * tf.cast(factor, value.dtype)


def weight_of_denominator(denominator):
    """Returns this replica's part of a denominator summed over all replicas (masks, sample weights).

    Args:
        denominator: Scalar float tensor, what this replica's loss was divided by.

    Returns:
        Scalar tensor `denominator / sum over replicas`, or None outside a distributed step.
    """
    replica = distributed_replica()
    if replica is None:
        return None
    if replica.round is not None:
        total = replica.round.total_of_all(denominator)
    else:
        total = tf.distribute.get_replica_context().all_reduce(
            tf.distribute.ReduceOp.SUM, replica.mask(tf.stop_gradient(denominator))
        )
    return tf.math.divide_no_nan(tf.stop_gradient(denominator), tf.stop_gradient(total))
