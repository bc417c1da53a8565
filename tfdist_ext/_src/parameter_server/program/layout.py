"""What does a push hold, and how do its tensors travel to the ps?

One compute makes one push: gradients, what layers and metrics assigned, and logs. Each tensor goes to the ps of its
variable; small ones are packed. On the ps the pushes of a step become one sum.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import keras
import tensorflow as tf

from tfdist_ext._src.parameter_server.program import replay
from tfdist_ext._src.parameter_server.program.occurrences import Repeats
from tfdist_ext._src.parameter_server.program.packing import Packing
from tfdist_ext._src.parameter_server.variables import device_of_task
from tfdist_ext._src.sharding.lookups.shards import ShardRouting
from tfdist_ext._src.sharding.sparse_gradients import is_distinct, summed
from tfdist_ext._src.sharding.storage import Storage, stacks_among, storage_of
from tfdist_ext._src.sharding.variable import is_sharded, shards_of
from tfdist_ext._src.step.capture import Application
from tfdist_ext._src.step.contribution import Contribution, Update
from tfdist_ext._src.step.keras import repeated_ids
from tfdist_ext._src.step.rules import Rule

FIRST_PS = device_of_task(0)
_RepeatsOf = Callable[[keras.Optimizer, Storage, tf.Tensor], Repeats]


@dataclasses.dataclass
class DenseParts:
    """A gradient of the whole variable: one tensor for each of its shards."""

    positions: list[int]


@dataclasses.dataclass
class SparseParts:
    """A gradient of some rows: values and local row numbers for each shard."""

    positions: list[tuple[int, int]]
    repeats: Repeats = Repeats.SUMMED


class PushedUpdate(NamedTuple):
    """An assignment: the positions of the new value, and of its difference from the pulled one unless it is a bool."""

    variable: keras.Variable
    rule: Rule
    new: int
    change: int | None


class PushLayout:
    """What each tensor of a push means; the same for all workers.

    Args:
        contribution: What the step computed.
        initial_value: Returns the value of a variable that the worker pulled.
        weight: Scalar float64 tensor, how much the push counts beside others of its round.
        transfer_dtype: Dtype in which gradients travel, or None.
        rows: Scalar float64 tensor, rows of the batch, where a rule needs them and they are not the weight.
        staleness: None if every push is one batch, computed on the present values.
        repeats_of: Returns how a sparse gradient travels, given its optimizer, table and IDs.

    Attributes:
        tensors: The tensors to send, only while compute is traced.
        calls: The recorded `Application`s, without their tensors.
        scale_positions: For each of them the position of the scale of its loss, or None.
        replays: The assignments that the servers repeat on the present values.
        updates: The other assignments.
        packing: How they travel.
    """

    def __init__(
        self,
        contribution: Contribution,
        initial_value: Callable[[keras.Variable], tf.Tensor],
        weight: tf.Tensor,
        transfer_dtype: tf.DType | None = None,
        rows: tf.Tensor | None = None,
        staleness: replay.Staleness | None = None,
        repeats_of: _RepeatsOf = lambda *_: Repeats.SUMMED,
    ):
        self.tensors: list[tf.Tensor] = []
        self._devices: list[str] = []
        self._varying: set[int] = set()
        calls = contribution.applications
        self.applications = [(a.optimizer, list(a.variables)) for a in calls]
        self.gradient_parts = [self._add_gradients(a, repeats_of) for a in calls]
        num_gradients = len(self.tensors)
        self.calls = [a.without_tensors() for a in calls]
        self.scale_positions = [None if a.scale is None else self._add(a.scale, FIRST_PS) for a in calls]
        for variable, _ in contribution.updates:
            if is_sharded(variable):
                raise ValueError(
                    f"A layer assigns the variable `{variable.path}`, which is sharded; only optimizers may."
                )
        self.replays = (
            replay.plan(contribution, initial_value, weight, staleness, self._add) if staleness else []
        )
        replayed = {id(one.updates[index].variable) for one in self.replays for index in one.assigned}
        self.updates = [
            self._add_update(update, new, initial_value)
            for update, new in zip(contribution.updates, contribution.new_values, strict=True)
            if id(update.variable) not in replayed
        ]
        self.logs = contribution.logs
        self.log_positions = [self._add(value, FIRST_PS) for value in contribution.logged]
        self.weight_position = self._add(weight, FIRST_PS)
        self.rows_position = self.weight_position if rows is None else self._add(rows, FIRST_PS)
        specs = [tf.TensorSpec(tensor.shape, tensor.dtype) for tensor in self.tensors]
        # Constant IDs, as in position embeddings, can give rows a static shape.
        for position in self._varying:
            specs[position] = tf.TensorSpec([None, *specs[position].shape[1:]], specs[position].dtype)
        # Gradients may be rounded on the way; counts and statistics are sums that must not be.
        shortened = [transfer_dtype if index < num_gradients else None for index in range(len(specs))]
        self.packing = Packing(specs, self._devices, shortened, varying=self._varying)
        self._row_group = next(
            i
            for i, g in enumerate(self.packing.groups)
            if g.joined and not g.is_varying and g.device == FIRST_PS
        )

    @property
    def num_bytes(self) -> int:
        """Bytes of what has a fixed size."""
        return self.packing.num_bytes

    @property
    def can_merge(self) -> bool:
        """Whether one push can hold the assignments of several."""
        return all(one.is_averaged for one in self.replays)

    def pack(self, num_rows: tf.Tensor) -> list[tf.Tensor]:
        """Returns the tensors to send, and forgets those of the trace.

        Args:
            num_rows: Scalar, rows of the batch. One message is that much longer than its content, so that the chief,
                which sees shapes only, knows the number without fetching it.
        """
        tensors, self.tensors = self.tensors, []
        buckets = []
        for index, group in enumerate(self.packing.groups):
            tail = [tf.zeros([tf.cast(num_rows, tf.int32)], group.dtype)] if index == self._row_group else []
            buckets.append(self.packing.pack_group(group, tensors, tail))
        return buckets

    def pack_again(
        self, tensors: Sequence[tf.Tensor], like: Sequence[tf.Tensor], on_ps: bool = False
    ) -> list:
        """Returns tensors of the layout as they came, in buckets of the sizes of `like`.

        Args:
            tensors: In the order of the layout.
            like: The buckets of a push; a trace may know how many rows that has.
            on_ps: Whether each bucket is made on its ps, or all of them on the device that runs it.
        """
        buckets = []
        for index, (group, bucket) in enumerate(zip(self.packing.groups, like, strict=True)):
            with tf.device(group.device if on_ps else None):
                tail = [bucket[self.packing.length(group) :]] if index == self._row_group else []
                buckets.append(self.packing.pack_group(group, tensors, tail))
        return buckets

    def num_rows(self, buckets) -> int | tf.Tensor:
        """Returns the rows of the batch that a push was computed on."""
        bucket = buckets[self._row_group]
        length = tf.size(bucket) if tf.is_symbolic_tensor(bucket) else bucket.shape[0]
        return length - self.packing.length(self.packing.groups[self._row_group])

    def without_row_count(self, buckets: Sequence[tf.Tensor]) -> list[tf.Tensor]:
        """Returns buckets without the tail that `num_rows` reads, so that their shapes do not depend on the batch."""
        length = self.packing.length(self.packing.groups[self._row_group])
        return [
            tf.ensure_shape(bucket[:length], [length]) if index == self._row_group else bucket
            for index, bucket in enumerate(buckets)
        ]

    def weights(self, buckets: Sequence[tf.Tensor]) -> tf.Tensor:
        """Returns the `weight` and `rows` of a `ReceivedPush` as a vector, without unpacking anything else."""
        group, bucket = self.packing.groups[self._row_group], buckets[self._row_group]
        positions = self.weight_position, self.rows_position
        return tf.stack([self.packing.unpack_member(group, bucket, position) for position in positions])

    def unpack(self, buckets: Sequence[tf.Tensor]) -> ReceivedPush:
        """Returns what arrived at the ps, each tensor on its variable's."""
        received: list = [None] * len(self.packing.specs)
        for group, bucket in zip(self.packing.groups, buckets, strict=True):
            with tf.device(group.device):
                for member, part in zip(group.members, self.packing.unpack_group(group, bucket), strict=True):
                    received[member] = part
        return ReceivedPush(self, received)

    def unpack_here(self, buckets: Sequence[tf.Tensor]) -> ReceivedPush:
        """Like `unpack`, on the device that runs it."""
        return ReceivedPush(self, self.packing.unpack(buckets))

    def _add(self, tensor, device: str) -> int:
        self.tensors.append(tensor)
        self._devices.append(device)
        return len(self.tensors) - 1

    def _add_gradients(self, call: Application, repeats_of: _RepeatsOf) -> list[Any]:
        """Returns the `DenseParts` or `SparseParts` of each gradient."""
        storages, sparse = list(map(storage_of, call.variables)), []
        added: dict[int, DenseParts | SparseParts] = {}
        for index, (storage, gradient) in enumerate(zip(storages, call.gradients, strict=True)):
            storage.check_gradient(gradient)
            if isinstance(gradient, tf.IndexedSlices):
                rows = _flat_rows(gradient, storage)
                if (repeats := repeats_of(call.optimizer, storage, rows.indices)) is Repeats.SUMMED:
                    sparse.append((index, storage, _as_sent(summed(rows), storage)))
                else:
                    added[index] = self._add_occurrences(storage, _as_sent(rows, storage), repeats)
                continue
            parts = zip(
                storage.split(tf.ensure_shape(gradient, storage.variable.shape)), storage.shards, strict=True
            )
            added[index] = DenseParts([self._add(part, shard.device) for part, shard in parts])
        for same in stacks_among([one[1] for one in sparse], [one[2].dtype for one in sparse]):
            indices, tables, rows = zip(*(sparse[i] for i in same), strict=True)
            added.update(zip(indices, self._add_rows(tables, rows), strict=True))
        return [added[index] for index in range(len(storages))]

    def _add_occurrences(self, table: Storage, rows: tf.IndexedSlices, repeats: Repeats) -> SparseParts:
        if repeats is Repeats.NUMBERED:
            rows = repeated_ids.numbered(rows, table.value.shape[0])
        device = table.shards[0].device
        positions = self._add(rows.values, device), self._add(rows.indices, device)
        self._varying.update(positions)
        return SparseParts([positions], repeats)

    def _add_rows(
        self, tables: Sequence[Storage], gradients: Sequence[tf.IndexedSlices]
    ) -> list[SparseParts]:
        routing, added = ShardRouting(tables, [gradient.indices for gradient in gradients]), {}
        parts = routing.divided([gradient.values for gradient in gradients])
        for (index, position), values, rows in zip(routing.shards, parts, routing.wanted, strict=True):
            device = tables[index].shards[position].device
            added[index, position] = self._add(values, device), self._add(rows, device)
        self._varying.update(*added.values())
        return [SparseParts([added[i, p] for p in range(len(t.shards))]) for i, t in enumerate(tables)]

    def _add_update(
        self, update: Update, new: tf.Tensor, initial_value: Callable[[keras.Variable], tf.Tensor]
    ) -> PushedUpdate:
        variable = update.variable
        device = shards_of(variable)[0].device
        position = self._add(new, device)
        change = None if new.dtype == tf.bool else self._add(new - initial_value(variable), device)
        return PushedUpdate(variable, update.rule, position, change)


def _flat_rows(gradient: tf.IndexedSlices, table: Storage) -> tf.IndexedSlices:
    ids, values = tf.convert_to_tensor(gradient.indices), tf.convert_to_tensor(gradient.values)
    if not is_distinct(ids):
        ids, values = tf.reshape(ids, [-1]), tf.reshape(values, [-1, *table.value.shape[1:]])
    return tf.IndexedSlices(values, ids)


def _as_sent(rows: tf.IndexedSlices, table: Storage) -> tf.IndexedSlices:
    rows.values.set_shape([None, *table.value.shape[1:]])
    return tf.IndexedSlices(rows.values, tf.cast(rows.indices, table.index_dtype))


class ReceivedPush:
    """The tensors of one push on the ps.

    Args:
        layout: What they mean.
        tensors: In the order of the layout, each on the ps of its variable.
    """

    def __init__(self, layout: PushLayout, tensors):
        self.layout = layout
        self.tensors = list(tensors)
        self.weight = tensors[layout.weight_position]
        self.rows = tensors[layout.rows_position]

    def gradient(self, application: int, index: int) -> list:
        """Returns the gradient of a variable: for each shard a tensor or `tf.IndexedSlices` with local rows."""
        _, variables = self.layout.applications[application]
        of_variable = self.layout.gradient_parts[application][index]
        if isinstance(of_variable, DenseParts):
            return [self.tensors[position] for position in of_variable.positions]
        shards = shards_of(variables[index])
        return [
            tf.IndexedSlices(
                self.tensors[values], self.tensors[rows], tf.constant(shard.shape.as_list(), tf.int64)
            )
            for (values, rows), shard in zip(of_variable.positions, shards, strict=True)
        ]

    def scale(self, application: int):
        """Returns the scale that the loss was multiplied with, or None where that is constant."""
        position = self.layout.scale_positions[application]
        return None if position is None else self.tensors[position]

    def new_value(self, index: int):
        """Returns what the push assigned to a variable."""
        return self.tensors[self.layout.updates[index].new]

    def change(self, index: int):
        """Returns by how much the push changed a variable, or None for a bool."""
        position = self.layout.updates[index].change
        return None if position is None else self.tensors[position]

    def log(self, index: int):
        """Returns one of `layout.logs.values`."""
        return self.tensors[self.layout.log_positions[index]]
