"""On which ps does a variable live?

Each new variable goes to the ps that holds the fewest bytes, its slots beside it. Variables are made one at a time,
so that this is not yet largest-first: `place_largest_first` moves those of a model once all of them are known.

What lies on many ps costs time: each that takes part in an update adds calls, which for few bytes take longer than the
bytes (docs/design/compute-and-apply.md). So a further ps is used only once those before it are full.
"""

from __future__ import annotations

import collections
import contextlib
import dataclasses
import weakref
from collections.abc import Callable
from typing import Any

import numpy as np
import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.placement.servers.variables import PlacementRow, PlacementTable, largest_first
from tfdist_ext._src.sharding import large_tables, slots
from tfdist_ext._src.sharding.initial_values import InitialValue, TableInitializer
from tfdist_ext._src.sharding.layout import Partitions, RowLayout
from tfdist_ext._src.sharding.variable import (
    PartitionedVariable,
    RowShardedVariable,
    layout_of,
    rows_of_shard,
)

FULL_PS_BYTES = 4 << 20
# Smaller tables of a `ShardedEmbedding` have contiguous shards.
_INTERLEAVED_BYTES = 1 << 20


@dataclasses.dataclass(eq=False)
class _Placed:
    name: str
    num_bytes: int
    task: int
    variable: weakref.ref
    slots: list[weakref.ref] = dataclasses.field(default_factory=list)

    @property
    def slot_bytes(self) -> int:
        return sum(_num_bytes(slot) for slot in (ref() for ref in self.slots) if slot is not None)


def _num_bytes(variable) -> int:
    return variable.shape.num_elements() * variable.dtype.size


def device_of_task(task: int) -> str:
    """Returns the device that holds the variables of a ps."""
    return f"/job:ps/replica:0/task:{task}/device:CPU:0"


def task_of_device(device: str) -> int:
    """Returns the index of the ps of a device name."""
    return int(tf.DeviceSpec.from_string(device).task or 0)


def _joined(
    shards: list[tf.Variable], layout: RowLayout, kwargs: dict[str, Any], is_table: bool
) -> compat.ShardedVariable:
    """Returns TensorFlow's sharded variable, except for the table of a `ShardedEmbedding` and its slots."""
    name = kwargs.get("name") or "Variable"
    return RowShardedVariable(shards, layout, name) if is_table else PartitionedVariable(shards, name=name)


class _InitialRows:
    """Computes an initial value on the servers: a large one shard by shard, any other at once on ps `task`."""

    def __init__(self, initial: Any, dtype: tf.DType | None, task: int):
        self._initial, self.dtype = initial, dtype
        self._whole: tf.Tensor | None = None
        self.is_large = isinstance(initial, InitialValue) and initial.is_large
        described = initial if self.is_large else self.whole(task)
        self.shape, self.dtype = tf.TensorShape(described.shape), described.dtype

    def whole(self, task: int) -> tf.Tensor:
        if self._whole is None:
            with tf.device(device_of_task(task)):
                value = self._initial() if callable(self._initial) else self._initial
                with tf.device(None) if isinstance(value, np.ndarray) else contextlib.nullcontext():
                    self._whole = tf.convert_to_tensor(value, dtype=self.dtype)
        return self._whole

    def shard(self, layout: RowLayout, index: int, task: int) -> tf.Tensor:
        if self.is_large:
            with tf.init_scope(), tf.device(device_of_task(task)):
                if (shard := self._initial.shard(layout, index)) is not None:
                    return shard
        whole = self.whole(task)
        with tf.device(whole.device):
            return rows_of_shard(whole, layout, index)


class VariablePlacer:
    """Chooses a ps for each new variable, and keeps the table.

    Args:
        num_ps: Number of ps.
        partitioner: Function of `shape` and `dtype` that returns the number of shards along each dimension, or None.
        full_bytes: How many bytes each ps holds before a further one is used; 0 uses all of them at once.

    Attributes:
        shards_tables: Whether the large tables of all embedding layers are sharded like that of a `ShardedEmbedding`.
    """

    shards_tables = False

    def __init__(self, num_ps: int, partitioner=None, full_bytes: int = FULL_PS_BYTES):
        self._num_ps = num_ps
        self._full_bytes = full_bytes
        self._partitioner = partitioner
        self._placed: dict[str, _Placed] = {}
        self._task: int | None = None
        self._partitioned: weakref.WeakKeyDictionary[Partitions, list[tf.Variable]] = (
            weakref.WeakKeyDictionary()
        )

    def create(self, next_creator, kwargs: dict):
        """Creates a variable, or the shards of one.

        Args:
            next_creator: TensorFlow's function that creates a variable from keyword arguments.
            kwargs: Its keyword arguments.

        Returns:
            A `tf.Variable` on a ps, or a `ShardedVariable`.
        """
        beside = kwargs.pop("colocate_with", None)
        if (
            beside is not None
            and not hasattr(beside, "device")
            and not isinstance(beside, compat.ShardedVariable)
        ):
            beside = None
        initial = kwargs.get("initial_value")
        beside = slots.colocation_of(initial) if beside is None else beside
        if self.shards_tables and (plain := large_tables.candidate(kwargs)) and plain.table is None:
            plain.table = TableInitializer(plain, num_shards=None, over_workers=False)
        table = initial.table if isinstance(initial, InitialValue) else None
        partitioner = self._partitioner
        if table is not None:
            number = table.num_shards or self._num_ps
            partitioner = tf.distribute.experimental.partitioners.FixedShardsPartitioner(number)
        task = self._least_loaded(self._num_needed()) if self._task is None else self._task
        if initial is None:  # `tf.saved_model.load` assigns the value later.
            with tf.device(device_of_task(task)):
                return next_creator(**kwargs)
        source = _InitialRows(initial, kwargs.get("dtype"), task)
        kwargs.update(dtype=source.dtype)
        if source.shape.num_elements() == 1 and self._task is None:
            task = 0  # Metrics and counters together: the first ps draws the logs from them.
        if table is not None and table.partitions is not None:
            return self._create_partitioned(next_creator, kwargs, source, table, task)
        if isinstance(beside, compat.ShardedVariable):
            if source.shape[:1] == beside.shape[:1]:
                layout = layout_of(beside)
                shards = self._create_shards(next_creator, kwargs, source, layout, beside.variables)
                return _joined(shards, layout, kwargs, isinstance(beside, RowShardedVariable))
            beside = beside.variables[0]
        if beside is not None:
            task = task_of_device(beside.device)
        elif len(sizes := self._shard_sizes(partitioner, source.shape, source.dtype)) > 1:
            layout = RowLayout.contiguous(sizes)
            if table is not None and (source.is_large or _num_bytes(source) >= _INTERLEAVED_BYTES):
                layout = RowLayout.interleaved(layout.num_rows, len(sizes))
            shards = self._create_shards(next_creator, kwargs, source, layout, None)
            return _joined(shards, layout, kwargs, table is not None)
        if source.is_large and source.shape.rank and (table is not None or beside is not None):
            value = source.shard(RowLayout.contiguous([source.shape[0]]), 0, task)
        else:
            value = source.whole(task)
        return self._create_one(next_creator, {**kwargs, "initial_value": value}, task, beside)

    def _create_partitioned(
        self,
        next_creator: Callable[..., tf.Variable],
        kwargs: dict[str, Any],
        source: _InitialRows,
        table: TableInitializer,
        task: int,
    ) -> tf.Variable | compat.ShardedVariable:
        """Creates a variable on the servers of the first one with the same partitions."""
        assert table.partitions is not None
        beside = self._partitioned.get(table.partitions)
        number = min(table.num_shards or self._num_ps, table.partitions.count)
        layout = table.partitions.layout(source.shape[0], number)
        if number > 1:
            shards = self._create_shards(next_creator, kwargs, source, layout, beside)
            variable = RowShardedVariable(shards, layout, kwargs["name"])
        else:
            task = task if beside is None else task_of_device(beside[0].device)
            kwargs["initial_value"] = source.shard(layout, 0, task)
            variable = self._create_one(next_creator, kwargs, task, beside and beside[0])
        self._partitioned.setdefault(table.partitions, compat.parts_of(variable))
        return variable

    def _shard_sizes(self, partitioner, shape: tf.TensorShape, dtype: tf.DType) -> list[int]:
        if partitioner is None or self._task is not None or not shape.rank:
            return [shape[0] if shape.rank else 1]
        wanted = list(partitioner(shape=shape, dtype=dtype))
        if not wanted or wanted[0] < 1 or any(number != 1 for number in wanted[1:]):
            raise ValueError(
                "Argument `variable_partitioner` must return a number of shards for the first dimension and 1 for all "
                f"others; it returned {wanted} for shape {shape}."
            )
        # As tf.distribute does it: shards differ by one row at most, the longer ones first.
        number = min(wanted[0], shape[0])
        return [shape[0] // number + (index < shape[0] % number) for index in range(number)]

    def _create_shards(
        self,
        next_creator: Callable[..., tf.Variable],
        kwargs: dict[str, Any],
        source: _InitialRows,
        layout: RowLayout,
        beside: list[tf.Variable] | None,
    ) -> list[tf.Variable]:
        name, shards = kwargs.get("name") or "Variable", []
        for index in range(len(layout.shard_sizes)):
            owner = None if beside is None else beside[index]
            task = self._least_loaded(self._num_ps) if owner is None else task_of_device(owner.device)
            part = {
                **kwargs,
                "name": f"{name}/part_{index}",
                "initial_value": source.shard(layout, index, task),
            }
            part.pop("shape", None)
            shards.append(self._create_one(next_creator, part, task, owner))
        return shards

    def _create_one(self, next_creator, kwargs, task: int, beside=None):
        with tf.device(device_of_task(task)):
            variable = next_creator(
                **{**kwargs, "initial_value": compat.transferred(kwargs["initial_value"])}
            )
        compat.slice_transfers_if_large(variable)
        owner = None if beside is None else self._placed.get(compat.identity_of(beside))
        if owner is not None:
            owner.slots.append(weakref.ref(variable))
        else:
            name = variable.name.split(":")[0]
            self._placed[compat.identity_of(variable)] = _Placed(
                name, _num_bytes(variable), task, weakref.ref(variable)
            )
        return variable

    def name(self, variable, name: str) -> None:
        """Gives a variable the name it has in its model, for the table."""
        placed = self._placed.get(compat.identity_of(variable))
        if placed is not None:
            placed.name = name

    def place_largest_first(self, variables) -> dict:
        """Moves variables to where largest-first puts them; their values stay what they are.

        Args:
            variables: `tf.Variable`s of a model, whole ones, without slots yet.

        Returns:
            Maps each variable that had to move to the new one, keyed by its `_unique_id`.
        """
        by_key = {
            compat.identity_of(variable): variable for variable in variables if self._may_move(variable)
        }
        occupied = [0] * self._num_ps
        for key, placed in self._living().items():
            if key not in by_key:
                occupied[placed.task] += placed.num_bytes + placed.slot_bytes
        sizes = {key: self._placed[key].num_bytes for key in by_key}
        num_needed = self._num_needed()
        tasks = largest_first(sizes, num_needed, occupied[:num_needed])
        if max(self._loads_after(tasks, sizes, occupied)) >= max(self._loads()):
            return {}
        return {
            key: self._move(by_key[key], task)
            for key, task in tasks.items()
            if self._placed[key].task != task
        }

    def _may_move(self, variable) -> bool:
        placed = self._placed.get(compat.identity_of(variable))
        return placed is not None and placed.variable() is variable and not placed.slot_bytes

    def _loads_after(self, tasks, sizes, occupied) -> list[int]:
        loads = list(occupied)
        for key, task in tasks.items():
            loads[task] += sizes[key]
        return loads

    def _move(self, variable, task: int):
        placed = self._placed.pop(compat.identity_of(variable))
        self._task = task
        try:
            with tf.device(device_of_task(task)):
                moved = tf.Variable(
                    variable.read_value(), trainable=variable.trainable, name=variable.name.split(":")[0],
                    aggregation=variable.aggregation, synchronization=variable.synchronization,
                )  # fmt: skip
        finally:
            self._task = None
        self._placed.pop(compat.identity_of(moved), None)
        # Optimizers that know it already find its slots by this.
        compat.take_identity(moved, variable)
        self._placed[compat.identity_of(moved)] = dataclasses.replace(
            placed, task=task, variable=weakref.ref(moved), slots=[]
        )
        return moved

    def _living(self) -> dict[str, _Placed]:
        for key in [key for key, placed in self._placed.items() if placed.variable() is None]:
            del self._placed[key]
        return self._placed

    def _loads(self) -> list[int]:
        loads = [0] * self._num_ps
        for placed in self._living().values():
            loads[placed.task] += placed.num_bytes + placed.slot_bytes
        return loads

    def _least_loaded(self, among: int) -> int:
        loads = self._loads()[:among]
        return loads.index(min(loads))

    def _num_needed(self) -> int:
        """Returns how many ps there is enough to put on: all but one of them full."""
        return (
            min(self._num_ps, 1 + sum(self._loads()) // self._full_bytes)
            if self._full_bytes
            else self._num_ps
        )

    def table(self) -> PlacementTable:
        """Returns which ps holds what."""
        seen: collections.Counter = collections.Counter()
        rows = []
        for placed in self._living().values():
            seen[placed.name] += 1
            name = placed.name if seen[placed.name] == 1 else f"{placed.name} ({seen[placed.name]})"
            variable = placed.variable()
            task = placed.task if variable is None else task_of_device(variable.device)
            rows.append(
                PlacementRow(
                    variable=name, num_bytes=placed.num_bytes, slot_bytes=placed.slot_bytes, task=task
                )
            )
        return PlacementTable(tuple(rows), self._num_ps)
