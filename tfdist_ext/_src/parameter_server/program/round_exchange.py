"""How does a push depend on the rows of the other pushes of its round? It is computed in two halves.

In the first half a worker computes its batch and shows what a loss of the whole batch needs of it, on the first ps:
targets, predictions and weights, or denominators. When it is known which pushes make the step, what they showed is put
together there. In the second half each worker computes its push again, on its own batch and what the others showed: it
is then one replica of a synchronous step. Where a step of the user's own has no parts that add up, the batches
themselves are shown, and the worker of the first push computes the whole.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence
from typing import Any

import keras
import tensorflow as tf

from tfdist_ext._src.parameter_server.program import whole_rounds
from tfdist_ext._src.parameter_server.program.batch_program import BatchProgram, Read
from tfdist_ext._src.parameter_server.program.logs import TimedCompute
from tfdist_ext._src.parameter_server.variables import device_of_task
from tfdist_ext._src.step import reach
from tfdist_ext._src.step.inputs import batches
from tfdist_ext._src.step.keras import pushed_losses
from tfdist_ext._src.step.plan import NeedsSeveralExchanges
from tfdist_ext._src.step.replica_state import ReplicaState

_FIRST_PS = device_of_task(0)


class Showing:
    """What the first half knows of the other pushes: nothing.

    Attributes:
        shown: Tensors whose first axis grows with the pushes, in the order of the exchanges.
    """

    def __init__(self):
        self.shown: list[tf.Tensor] = []
        self._graph = tf.compat.v1.get_default_graph()
        self._exchanged: set[str] = set()

    def place(self, replica, rows, data) -> ReplicaState:
        """Returns the state of the only push of a step of several."""
        # Not folded into a constant, so that what depends on the local batch size shows in the graph.
        rows = tf.identity(tf.reshape(tf.cast(rows, tf.int64), [1]))
        replica = _place(replica, self, rows, tf.zeros([], tf.int64), data, 1)
        self._share = replica.share
        leaves = tf.nest.flatten([rows, data], expand_composites=True)
        self._local = {tensor.op.name for tensor in leaves if tensor is not None}
        return replica

    def rows_of_all(self, packed: tf.Tensor) -> tf.Tensor:
        """Returns this push's own rows, and shows them."""
        unknown = {*self._exchanged, self._share.op.name}
        if packed.graph is not self._graph or any(op.name in unknown for op in reach.sources(packed)):
            raise NeedsSeveralExchanges
        self.shown.append(tf.stop_gradient(packed))
        result = tf.compat.v1.placeholder_with_default(packed, [None, *packed.shape[1:]])
        self.note_shared(result)
        return result

    def total_of_all(self, number: tf.Tensor) -> tf.Tensor:
        """Returns this push's own number, and shows it."""
        return self.rows_of_all(tf.reshape(number, [1]))[0]

    def note_shared(self, result: tf.Tensor) -> None:
        """Records a result of the exchange."""
        self._exchanged.add(result.op.name)

    def check_is_shared(self, gradient: tf.Tensor, weights: Sequence[tf.Tensor]) -> None:
        """Raises `NeedsSeveralExchanges` unless a gradient is the same for all pushes, apart from their weights."""
        stops = {*self._exchanged, *(weight.op.name for weight in weights)}
        if any(op.name in self._local for op in reach.sources(gradient, stops)):
            raise NeedsSeveralExchanges


class Shown:
    """What the second half knows of the other pushes.

    Args:
        tensors: What all pushes showed, in the order of the exchanges.
        rows: int64 `[pushes of the step]`, the rows of each.
        place: Scalar int64, which of them this one is.
    """

    def __init__(self, tensors: Sequence[tf.Tensor], rows: tf.Tensor, place: tf.Tensor):
        self._rest = iter(tensors)
        self._rows, self._place_in_round = rows, place

    def place(self, replica, rows, data) -> ReplicaState:
        """Returns the state of this push."""
        return _place(replica, self, self._rows, self._place_in_round, data, replica.round_size)

    def rows_of_all(self, packed: tf.Tensor) -> tf.Tensor:
        """Returns the rows of all pushes."""
        return tf.ensure_shape(next(self._rest), [None, *packed.shape[1:]])

    def total_of_all(self, number: tf.Tensor) -> tf.Tensor:
        """Returns the sum of the numbers of all pushes."""
        return tf.reduce_sum(next(self._rest))

    def note_shared(self, result: tf.Tensor) -> None:
        """Does nothing: the first half has checked the exchange."""

    def check_is_shared(self, gradient: tf.Tensor, weights: Sequence[tf.Tensor]) -> None:
        """Does nothing: the first half has checked the exchange."""


def _place(
    replica: ReplicaState,
    told: Showing | Shown,
    rows: tf.Tensor,
    place: tf.Tensor,
    data: Any,
    num_pushes: int,
) -> ReplicaState:
    """Returns the state of a push as one replica of its round."""
    size = batches.static_num_rows(tf.nest.map_structure(tf.type_spec_from_value, data))
    own = rows[place]
    share = tf.math.divide_no_nan(tf.cast(own, tf.float64), tf.cast(tf.reduce_sum(rows), tf.float64))
    return dataclasses.replace(
        replica,
        round=told,
        num_replicas=replica.round_size,
        rows=rows,
        index=place,
        num_rows=own,
        share=share,
        static_rows=(size, size * num_pushes) if size else None,
    )


def what_needs_others(replica, verdict, is_stale: bool) -> str | None:
    """Returns what makes the pushes of a round depend on each other, as the beginning of a sentence, or None.

    Args:
        replica: ReplicaState in which the step was traced.
        verdict: `verdict.Verdict` on the step.
        is_stale: Whether pushes of a round may be of different versions: what a model adds is then counted roughly.
    """
    names = pushed_losses.that_need_other_pushes(replica)
    if names is not None:
        return f"The losses {names} are"
    is_mixed = pushed_losses.mixes_reductions(replica, verdict)
    if verdict.needs_others or (is_mixed and (pushed_losses.are_all_sums(replica) or not is_stale)):
        return "The losses of the `train_step` are"
    if replica.recording.calls_collectives or (
        not is_stale and pushed_losses.added_needs_other_pushes(replica)
    ):
        return "The losses, with what the model adds to them, are"
    return None


def _parts_of(leaf: tf.Tensor) -> list[tf.Tensor]:
    """Returns tensors that can be concatenated with those of other batches; `with_leaves` reverses it."""
    if isinstance(leaf, tf.RaggedTensor):
        return [leaf.flat_values, *leaf.nested_row_lengths()]
    if isinstance(leaf, tf.SparseTensor):
        ordered = tf.sparse.reorder(leaf)
        rows = ordered.indices[:, 0]
        lengths = tf.math.unsorted_segment_sum(tf.ones_like(rows), rows, leaf.dense_shape[0])
        return [ordered.values, lengths, ordered.indices[:, 1:], leaf.dense_shape[None, 1:]]
    return [leaf]


def show_batch(data, cached, stream_index, arguments) -> tuple:
    """The first half of a push that shows its batch, and nothing computed."""
    times = TimedCompute()
    leaves = [leaf for leaf in keras.tree.flatten(times.begin_on(data)) if not batches.is_optional(leaf)]
    parts = [part for leaf in leaves for part in _parts_of(leaf)]
    return times.as_shape([], parts), batches.num_rows(leaves), parts


def with_leaves(data: Any, parts: Sequence[tf.Tensor], num_batches: int | None) -> Any:
    """Returns the batch that `show_batch` showed; `num_batches` restores its static size."""
    rest = iter(parts)

    def joined(leaf: Any) -> Any:
        if batches.is_optional(leaf):
            return leaf
        values = next(rest)
        if isinstance(leaf, tf.RaggedTensor):
            return tf.RaggedTensor.from_nested_row_lengths(
                values, [next(rest) for _ in range(leaf.ragged_rank)]
            )
        if isinstance(leaf, tf.SparseTensor):
            lengths, columns, shapes = next(rest), next(rest), next(rest)
            size = tf.size(lengths, tf.int64)
            indices = tf.concat([tf.repeat(tf.range(size), lengths)[:, None], columns], axis=1)
            whole = tf.SparseTensor(indices, values, tf.concat([[size], tf.reduce_max(shapes, 0)], axis=0))
            whole.set_shape([None, *leaf.shape[1:]])
            return whole
        return tf.ensure_shape(
            values, [num_batches and leaf.shape[0] and num_batches * leaf.shape[0], *leaf.shape[1:]]
        )

    return keras.tree.map_structure(joined, data)


class Halves(BatchProgram):
    """The traced functions of the two halves.

    Args:
        first: `(data, cached, stream_index, arguments) -> times, rows, tensors to show`, traced on a worker.
        second: `(data, cached, stream_index, arguments, shown, place) -> [counts, buckets, kept]`.
        batch_spec: Structure of specs of one batch.
        other_specs: Specs of `cached`, `stream_index`, `arguments`.
        is_whole: True where the first push computes the whole step.
        selects: See `BatchProgram`.
    """

    def __init__(self, first, second, batch_spec, other_specs, is_whole: bool, selects: bool):
        super().__init__(batch_spec, selects)
        self._first, self._other_specs = first, other_specs
        self.is_whole = is_whole
        self._num_batch = len(tf.nest.flatten(batch_spec, expand_composites=True))
        self._joins: dict = {}
        self._shown_specs: list = []
        # The first half is traced now: what it shows decides what the second takes.
        self.trace(fed_by_chief=False)
        self.second = tf.function(second, autograph=False).get_concrete_function(
            batch_spec, *other_specs, self._shown_specs, tf.TensorSpec([], tf.int64)
        )

    def _trace(self, read: Read, source_spec: Any) -> Any:
        """Returns the first half, `(source, cached, stream_index, arguments) -> [times, rows, *batch, *shown]`."""
        function = tf.function(lambda source, *rest: self._show(read(source), *rest), autograph=False)
        return function.get_concrete_function(source_spec, *self._other_specs)

    def _show(self, data, cached, stream_index, arguments):
        times, rows, shown = self._first(data, cached, stream_index, arguments)
        counts = tf.reshape(tf.cast(rows, tf.int64), [1])
        with tf.device(_FIRST_PS):
            on_ps = [tf.identity(tensor) for tensor in (counts, *shown)]
        self._shown_specs = [tf.TensorSpec([None, *t.shape[1:]], t.dtype) for t in on_ps]
        # Shapes alone tell the chief how many rows there are.
        marker = tf.zeros([tf.cast(rows, tf.int32)], tf.bool)
        batch = [tf.identity(t) for t in tf.nest.flatten(data, expand_composites=True)]
        return [times, marker, *batch, *on_ps]

    def divide(self, outputs) -> tuple[int, list, list]:
        """Returns the rows, the batch and what was shown, of the outputs of the first half."""
        end = 2 + self._num_batch
        return outputs[1].shape[0], list(outputs[2:end]), list(outputs[end:])

    def batch_of(self, tensors):
        """Returns a batch in its structure."""
        return tf.nest.pack_sequence_as(self._spec, tensors, expand_composites=True)

    def put_together(self, shown: Sequence[Sequence[tf.Tensor]]) -> list[tf.Tensor]:
        """Returns what some pushes showed as one, on the ps."""
        count = len(shown)
        if self.is_whole:
            whole_rounds.check_shapes(shown)
        if count not in self._joins:

            def join(parts):
                return [tf.concat(each, axis=0) for each in zip(*parts, strict=True)]

            with tf.device(_FIRST_PS):
                self._joins[count] = tf.function(join, autograph=False).get_concrete_function(
                    [self._shown_specs] * count
                )
        with tf.device(_FIRST_PS):
            return list(self._joins[count]([list(each) for each in shown]))
