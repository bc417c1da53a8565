"""The state of one replica: its fixed place in the global batch, and what its code has recorded so far.

A `ReplicaState` is entered around every function that a strategy of this package runs on a replica. The patched losses,
metrics, seeds and optimizers look it up here. It is thread-local because TensorFlow traces each local replica in a
thread of its own, and switches between those threads at every `merge_call`.
"""

from __future__ import annotations

import concurrent.futures
import contextlib
import dataclasses
import functools
import threading
from collections.abc import Callable, Iterator, Sequence
from typing import Any, Final, TypeVar

import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.step.analysis.dataflow import Dataflow
from tfdist_ext._src.step.analysis.verdict import Kind, Verdict
from tfdist_ext._src.step.cores import Cores
from tfdist_ext._src.step.padding import Padding
from tfdist_ext._src.step.rules import Rule

_T = TypeVar("_T")


@dataclasses.dataclass
class Recording:
    """What the patched functions note during one run of a replica's code.

    Attributes:
        is_whole: True while losses and metrics run as written, without weights.
        in_compiled_loss: True while Keras computes the loss that was passed to `compile`.
        logged_rows: Meanwhile, the weight of an output's logged loss; None if all batches count alike.
        in_loss_object: True inside a `keras.losses.Loss`, whose result is weighted after it returns.
        reduces_loss: True while Keras reduces a loss.
        loss_weight: Meanwhile, the scalar that replaces `share` in a custom loop, or None.
        feeds_sum: True while the function of a metric passes it a sum over rows.
        weights: What `optimizer.scale_loss` has multiplied losses by; see `weighting.is_weighted`.
        added: The regularization losses and the results of `add_loss`.
        num_applications: The number of times that gradients were applied.
        used_stream_index: Whether a random stream has read `ReplicaState.stream_index`.
        has_gathered: Whether the step has called `tfdist_ext.batch.gather`.
        reductions: With parameter servers, how each loss was reduced: `("sum" | "mean", None)`, `("own", denominator)`
            or `("whole", name)`.
        other_metrics: There, the names of metrics that are neither a mean nor a sum over rows.
        rules: There, by `id`, the rules of metric variables whose changes are not summed.
        calls_collectives: There, whether the step has called a collective.
        flow: In a custom loop that is checked, what it has computed; else None.
    """

    is_whole: bool = False
    in_compiled_loss: bool = False
    logged_rows: tf.Tensor | None = None
    in_loss_object: bool = False
    reduces_loss: bool = False
    loss_weight: tf.Tensor | None = None
    feeds_sum: bool = False
    weights: list[tf.Tensor] = dataclasses.field(default_factory=list)
    added: list[tf.Tensor] = dataclasses.field(default_factory=list)
    num_applications: int = 0
    used_stream_index: bool = False
    has_gathered: bool = False
    reductions: list[tuple[str, Any]] = dataclasses.field(default_factory=list)
    other_metrics: list[str] = dataclasses.field(default_factory=list)
    rules: dict[int, Rule] = dataclasses.field(default_factory=dict)
    calls_collectives: bool = False
    flow: Dataflow | None = None


# `Final` and not frozen: a strategy's subclass may adjust the result of `state_of_this_replica`.
@dataclasses.dataclass
class ReplicaState:
    """The place of one replica in the current step. Only its `recording` and its `capture` change.

    Inside a Keras step, every loss is kept as if it were a mean over the replica's own rows. The total is weighted by
    `share` where it passes `optimizer.scale_loss`, as in Keras' own step; otherwise its gradients are. In a custom
    loop, each Keras loss is weighted and gradients are left alone.

    Attributes:
        strategy: The strategy that runs the function.
        index: The position of this replica's rows in the global batch.
        num_replicas: The number of replicas over all workers.
        share: Scalar `wide_dtype`, this replica's fraction of the rows; None if the function got no distributed batch.
        num_rows: Scalar int64, the rows of this replica; None with `share`.
        rows: int64 `[num_replicas]`, the rows of every replica; None with `share`.
        digest: In a custom loop whose workers compare their global batches, this one's digest of it; else None.
        has_rows: Scalar bool; None if it is known to be True.
        static_rows: The static rows of this replica, or None, and of the global batch, if it has a static size.
        has_whole_batch: Whether the replica computes on the global batch, so that collectives are the identity.
        guarded: Whether the code is in a branch that empty replicas skip, or is compiled, and so cannot communicate.
        verdict: How the results of the replicas combine.
        stream_index: Scalar int64 that replaces `index` for random streams, if it is known only at run time.
        pulled: The variables that a worker pulled from parameter servers, or None.
        round_size: With parameter servers, the number of pushes in a step, as far as it is known in advance.
        merges: With parameter servers, whether independently computed pushes may be merged into one step.
        round: Provides `rows_of_all` and `total_of_all` in place of collectives, for pushes and micro-batches; or None.
        is_trial: Whether this is a run of the step check. Its `round` then also serves the backward pass.
        cores: The collectives if all replicas run one compiled program, in which `index` is a tensor; else None.
        padding: The rows that are no examples, or None. `share`, `num_rows` and `rows` do not count them.
        capture: The `Capture` inside a Keras step, else None.
        recording: What has been noted so far.
    """

    strategy: Final[Any]
    index: Final[Any]
    num_replicas: Final[int]
    share: Final[tf.Tensor | None] = None
    num_rows: Final[tf.Tensor | None] = None
    rows: Final[tf.Tensor | None] = None
    has_rows: Final[tf.Tensor | None] = None
    has_whole_batch: Final[bool] = False
    guarded: Final[bool] = False
    verdict: Final[Verdict] = dataclasses.field(default_factory=Verdict)
    stream_index: Final[tf.Tensor | None] = None
    pulled: Final[Any] = None
    round_size: Final[int] = 1
    merges: Final[bool] = False
    round: Final[Any] = None
    capture: Final[Any] = None
    recording: Final[Recording] = dataclasses.field(default_factory=Recording)
    static_rows: Final[tuple[int | None, int] | None] = None
    is_trial: Final[bool] = False
    cores: Final[Cores | None] = None
    padding: Final[Padding | None] = None
    digest: Final[tf.Tensor | None] = None

    @property
    def wide_dtype(self) -> tf.DType:
        """The most precise floating-point type of the replica's device."""
        return tf.float64 if self.cores is None else tf.float32

    @property
    def is_part(self) -> bool:
        """Whether the replica's rows are not the global batch, so that they are weighted by `share`."""
        return self.share is not None and (self.num_replicas > 1 or self.padding is not None)

    @property
    def used_stream_index(self) -> bool:
        """See `Recording`."""
        return self.recording.used_stream_index

    @property
    def has_other_parts(self) -> bool:
        """True where other replicas, or other pushes of a round, compute parts of the same batch."""
        return self.round_size > 1 or self.is_part

    @property
    def is_declared(self) -> bool:
        """True where the user declared the reduction of the step."""
        return self.verdict.declared is not None

    @property
    def is_declared_sum(self) -> bool:
        """True where the user declared the losses to be sums, so that gradients are never weighted."""
        return self.verdict.declared is Kind.SUM

    @property
    def num_believed(self) -> int:
        """How many replicas TensorFlow believes there are."""
        if self.is_trial:
            return self.strategy.num_replicas_in_sync if tf.distribute.has_strategy() else 1
        return 1 if self.pulled is not None else self.num_replicas

    @property
    def weighs_total(self) -> bool:
        """True inside a Keras step: the total loss or its gradients are weighted, not each loss."""
        return self.capture is not None

    def mask(self, value: tf.Tensor | tf.IndexedSlices) -> tf.Tensor | tf.IndexedSlices:
        """Returns `value`, or zeros of its shape when this replica has no rows."""
        if self.has_rows is None:
            return value
        if isinstance(value, tf.IndexedSlices):
            return self.mask_sparse([value])[0]
        return tf.where(self.has_rows, value, tf.zeros_like(value))

    def mask_sparse(self, values: Sequence[_T]) -> list[_T]:
        """Like `mask`, for the `tf.IndexedSlices` among some values. The others stay as they are."""
        if self.has_rows is None:
            return list(values)
        # No rows at all: a lazy optimizer would also update rows whose gradient is zero.
        end = tf.where(self.has_rows, [tf.int32.max], [0])
        first = functools.partial(
            tf.raw_ops.StridedSlice, begin=tf.constant([0]), end=end, strides=tf.constant([1])
        )
        return [
            tf.IndexedSlices(first(input=one.values), first(input=one.indices), one.dense_shape)
            if isinstance(one, tf.IndexedSlices)
            else one
            for one in values
        ]


class _Replicas(threading.local):
    def __init__(self) -> None:
        self.stack: list[ReplicaState | None] = []


_replicas = _Replicas()


def current_replica() -> ReplicaState | None:
    """Returns the innermost replica state of this thread, or None outside a replica function."""
    return _replicas.stack[-1] if _replicas.stack else None


@contextlib.contextmanager
def entered(replica: ReplicaState | None) -> Iterator[ReplicaState | None]:
    """Makes `replica` the current one; None hides the outer one (for the code that applies gradients)."""
    _replicas.stack.append(replica)
    try:
        yield replica
    finally:
        _replicas.stack.pop()


@contextlib.contextmanager
def outside_of_replica() -> Iterator[None]:
    """Hides the replica state and the Keras stateless scope: what runs inside assigns variables for real."""
    scope = compat.current_stateless_scope()
    compat.set_stateless_scope(None)
    try:
        with entered(None):
            yield
    finally:
        compat.set_stateless_scope(scope)


@contextlib.contextmanager
def giving_way() -> Iterator[None]:
    """Encloses a turn of the process's other replicas, which may replace the tensors that this one keeps on layers."""
    replica = current_replica()
    model = None if replica is None or replica.capture is None else replica.capture.model
    kinds = (tf.Tensor, list, tuple, dict)
    kept = [
        (vars(layer), {name: value for name, value in vars(layer).items() if isinstance(value, kinds)})
        for layer in ([] if model is None else compat.layers_of(model))
        if layer is model or not type(layer).__module__.startswith("keras.")
    ]
    yield
    for attributes, own in kept:
        attributes.update(own)


def outside_of_everything(function: Callable[[], _T]) -> _T:
    """Calls a function in a thread of its own: no graph, strategy, replica or Keras scope is in force there."""
    with concurrent.futures.ThreadPoolExecutor(1, thread_name_prefix="tfdist_ext-outside") as executor:
        return executor.submit(function).result()


def is_trial() -> bool:
    """Returns whether this thread runs a step for the step check."""
    return (replica := current_replica()) is not None and replica.is_trial


def distributed_replica() -> ReplicaState | None:
    """Returns the current replica where there is a share to weigh by, else None."""
    replica = current_replica()
    return replica if replica is not None and replica.is_part else None
