"""Runs an optimizer's `update_step` on plain tensors, once for a stack of tables if the rule is known to allow that."""

from __future__ import annotations

import collections
import functools
import weakref
from collections.abc import Callable, Hashable, Sequence
from typing import Any, NamedTuple

import keras
import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.sharding import slots, sparse_gradients, squared_rows
from tfdist_ext._src.sharding.stacking import Parts, grouped, joined
from tfdist_ext._src.sharding.variable import is_sharded, shards_of

# Their rules treat all variables alike, and each element by itself. A subclass may not.
_STACKABLE = tuple(
    vars(keras.optimizers)[name]
    for name in ("Adadelta", "Adagrad", "Adam", "AdamW", "Adamax", "Ftrl", "Lion", "Nadam", "RMSprop", "SGD")
)
# The intermediate results of more tables would leave the processor's caches.
_MAX_TABLES = 16
_vectors: weakref.WeakValueDictionary[int, keras.Variable] = weakref.WeakValueDictionary()


class Target(NamedTuple):
    """The shard at a position of a variable's shards, and its gradient."""

    variable: keras.Variable
    position: int
    gradient: Any

    def part_of(self, optimizer: keras.Optimizer, kept: keras.Variable) -> tuple[tf.Variable, bool]:
        """Returns what holds this shard of the variable or of optimizer state, and whether that has rows."""
        if not slots.has_rows(optimizer, self.variable, kept):  # For example, a product of decay factors.
            return compat.current_component(compat.stored(kept)), False
        slots.check_layout(self.variable, kept)
        return compat.current_component(shards_of(kept)[self.position]), True


class WholeScope(keras.StatelessScope):
    """Shows the optimizer tensors in place of variables, and collects its assignments.

    Attributes:
        changed: Each variable that was assigned, with its new value, by `id`.
    """

    def __init__(self, read: Callable[[keras.Variable], tf.Tensor]):
        super().__init__(initialize_variables=False)
        self._read = read
        self._values: dict[int, tf.Tensor] = {}
        self.changed: dict[int, tuple[keras.Variable, tf.Tensor]] = {}

    def get_current_value(self, variable: keras.Variable) -> tf.Tensor:
        """See `keras.StatelessScope`."""
        if id(variable) not in self._values:
            self._values[id(variable)] = self._read(variable)
        return self._values[id(variable)]

    def change(self, variable: keras.Variable, value: tf.Tensor) -> None:
        """Assigns a value."""
        self._values[id(variable)] = value = tf.cast(value, self.get_current_value(variable).dtype)
        self.changed[id(variable)] = variable, value

    def add(self, variable: keras.Variable, value: tf.Tensor, subtracts: bool) -> None:
        """Adds or subtracts a value."""
        self.change(variable, (tf.subtract if subtracts else tf.add)(self.get_current_value(variable), value))


class _Stack:
    """Targets that the rule takes for the first of them."""

    def __init__(
        self, optimizer: keras.Optimizer, targets: Sequence[Target], states: Sequence[Sequence[Any]]
    ):
        self._optimizer, self.targets = optimizer, targets
        self._alike = {id(same[0]): same for same in zip(*states, strict=True)}

    def parts_of(self, kept: keras.Variable) -> tuple[list[tf.Variable], bool]:
        """Like `Target.part_of`, with the counterpart for each target if it has rows."""
        first, has_rows = self.targets[0].part_of(self._optimizer, kept)
        if not has_rows or len(self.targets) == 1:
            return [first], has_rows
        pairs = zip(self.targets, self._alike[id(kept)], strict=True)
        return [target.part_of(self._optimizer, own)[0] for target, own in pairs], True


class _RowScope(keras.StatelessScope):
    """Shows the optimizer some rows of shards and of their slots.

    Writes are scattered at once, so that repeated rows have the effect that they have in Keras.
    """

    def __init__(self, stack: _Stack, is_distinct: bool):
        super().__init__(initialize_variables=False)
        self._stack, self._is_distinct = stack, is_distinct
        self._rows = [target.gradient.indices for target in stack.targets]
        self._split = Parts.of(self._rows).split if len(self._rows) > 1 else lambda value: [value]
        self._values: dict[int, tf.Tensor] = {}
        self._parts: dict[int, tuple[list[tf.Variable], bool]] = {}

    @property
    def accessed(self) -> list[tf.Variable]:
        return [part for parts, has_rows in self._parts.values() if has_rows for part in parts]

    def _access(self, variable: keras.Variable) -> tuple[list[tf.Variable], bool]:
        self._values.pop(id(variable), None)
        if id(variable) not in self._parts:
            self._parts[id(variable)] = self._stack.parts_of(variable)
        return self._parts[id(variable)]

    def get_current_value(self, variable: keras.Variable) -> tf.Tensor:
        if id(variable) not in self._values:
            parts, has_rows = self._access(variable)
            found = list(map(_gather, parts, self._rows)) if has_rows else [parts[0].read_value()]
            self._values[id(variable)] = joined(found)
        return self._values[id(variable)]

    def change(self, variable: keras.Variable, value: tf.Tensor) -> None:
        parts, has_rows = self._access(variable)
        value = tf.cast(value, parts[0].dtype)
        if has_rows:
            self._scatter(tf.raw_ops.ResourceScatterUpdate, parts, value)
        else:
            parts[0].assign(value)

    def add(self, variable: keras.Variable, value: tf.Tensor, subtracts: bool) -> None:
        if self._is_distinct:  # A gather and an overwrite take a third of the time of `ResourceScatterAdd`.
            total = (tf.subtract if subtracts else tf.add)(self.get_current_value(variable), value)
            self.change(variable, total)
            self._values[id(variable)] = total
            return
        (parts, has_rows), value = self._access(variable), -value if subtracts else value
        if has_rows:
            self._scatter(tf.raw_ops.ResourceScatterAdd, parts, value)
        else:
            parts[0].assign_add(value)

    def add_update(self, update: tuple[keras.Variable, tf.Tensor]) -> None:
        self.change(*update)

    def _scatter(
        self, scatter: Callable[..., object], parts: Sequence[tf.Variable], value: tf.Tensor
    ) -> None:
        for part, rows, own in zip(parts, self._rows, self._split(value), strict=True):
            scatter(resource=part.handle, indices=rows, updates=own)


def mark_stackable(vector: keras.Variable) -> None:
    """Lets `stackable_vectors` select a short vector that many tables have one of."""
    _vectors[id(vector)] = vector


def stackable_vectors(
    optimizer: keras.Optimizer, gradients: Sequence[Any], variables: Sequence[Any]
) -> dict[int, Target]:
    """Returns, by position, the marked vectors that are worth passing to `update_rows` with all their elements."""
    positions = [
        position
        for position, variable in enumerate(variables)
        if id(variable) in _vectors
        and isinstance(gradients[position], tf.Tensor)
        and not is_sharded(variable)
    ]
    if len(positions) < 2 or not _can_stack(optimizer):
        return {}
    elements = functools.cache(
        lambda size: sparse_gradients.distinct(tf.constant(list(range(size)), tf.int32))
    )
    return {
        i: Target(variables[i], 0, tf.IndexedSlices(gradients[i], elements(variables[i].shape[0])))
        for i in positions
    }


def update_rows(
    optimizer: keras.Optimizer, targets: Sequence[Target], rate: tf.Tensor, has_distinct_rows: bool
) -> None:
    """Updates the rows that sparse gradients have. `has_distinct_rows` promises that none repeats a row."""

    def is_distinct(target: Target) -> bool:
        return has_distinct_rows or sparse_gradients.is_distinct(target.gradient.indices)

    def kind_of(target: Target) -> Hashable:
        gradient = target.gradient
        return is_distinct(target), gradient.dtype, gradient.indices.dtype, gradient.values.shape.rank

    def with_tensors(target: Target) -> Target:
        values, indices = map(tf.convert_to_tensor, (target.gradient.values, target.gradient.indices))
        return Target(target.variable, target.position, tf.IndexedSlices(values, indices))

    for stack in _stacks(optimizer, list(map(with_tensors, targets)), kind_of):
        variable = stack.targets[0].variable
        with tf.device(stack.parts_of(variable)[0][0].device):
            scope = _RowScope(stack, is_distinct(stack.targets[0]))
            run_rule(optimizer, scope, joined([one.gradient.values for one in stack.targets]), variable, rate)
            is_read_whole = isinstance(compat.stored(variable), compat.DistributedVariable) or (
                not tf.distribute.has_strategy()
                and any(sparse_gradients.is_summed(one.variable) for one in stack.targets)
            )
            if is_read_whole and not compat.is_compiling():
                # After a sparse access TensorFlow copies a variable on every read, also in Keras' next lookup.
                is_short = all(id(target.variable) in _vectors for target in stack.targets)
                for part in () if is_short else scope.accessed:
                    tf.raw_ops.DisableCopyOnRead(resource=part.handle)


def update_shard(optimizer: keras.Optimizer, target: Target, rate: tf.Tensor) -> None:
    """Updates all rows of a shard."""
    with tf.device(target.part_of(optimizer, target.variable)[0].device):
        scope = WholeScope(lambda kept: target.part_of(optimizer, kept)[0].read_value())
        run_rule(optimizer, scope, tf.convert_to_tensor(target.gradient), target.variable, rate)
        for kept, value in scope.changed.values():
            target.part_of(optimizer, kept)[0].assign(value)


def run_rule(
    optimizer: keras.Optimizer,
    scope: WholeScope | _RowScope,
    gradient: tf.Tensor,
    variable: keras.Variable,
    rate: tf.Tensor,
) -> None:
    """Calls `update_step` of an object with the optimizer's state and arithmetic that reads and assigns the scope."""

    class StandIn(type(optimizer)):  # type: ignore[misc]
        def assign(self, variable: keras.Variable, value: Any) -> None:
            scope.change(variable, value)

        def assign_add(self, variable: keras.Variable, value: Any) -> None:
            scope.add(variable, tf.cast(value, variable.dtype), subtracts=False)

        def assign_sub(self, variable: keras.Variable, value: Any) -> None:
            scope.add(variable, tf.cast(value, variable.dtype), subtracts=True)

        def _var_key(self, variable: keras.Variable) -> object:
            return compat.optimizer_key(optimizer, variable)

    stand_in = object.__new__(StandIn)
    stand_in.__dict__.update(vars(optimizer))
    stand_in.__dict__.pop("update_step", None)  # A fused rule would write whole variables.
    with scope:
        if gradient.shape.rank == len(variable.shape) + 1:
            squared_rows.run_rule(lambda sums: stand_in.update_step(sums, variable, rate), gradient)
        else:
            stand_in.update_step(gradient, variable, rate)


def _can_stack(optimizer: keras.Optimizer) -> bool:
    kind = type(optimizer)
    # XLA fuses the operations of each table by itself.
    return not compat.is_compiling() and (kind in _STACKABLE or sparse_gradients.RowWise in kind.__bases__)


def _stacks(
    optimizer: keras.Optimizer, targets: Sequence[Target], kind_of: Callable[[Target], Hashable]
) -> list[_Stack]:
    if not _can_stack(optimizer):
        return [_Stack(optimizer, [target], [[]]) for target in targets]
    numbers = {compat.variable_key(optimizer, v): i for i, v in enumerate(compat.variables_of(optimizer))}
    lists, states = compat.slot_lists(optimizer), []
    keys: list[Any] = []
    seen: collections.Counter[object] = collections.Counter()
    for target in targets:
        number = numbers[compat.variable_key(optimizer, target.variable)]
        states.append([target.variable, *(one[number] for one in lists)])
        seen[number, target.position] += 1  # A variable that is passed twice is updated twice.
        types = tuple(
            (v.dtype, tuple(v.shape[1:])) if isinstance(v, keras.Variable) else None for v in states[-1]
        )
        place = target.part_of(optimizer, target.variable)[0].device, type(compat.stored(target.variable))
        keys.append((place, types, kind_of(target), seen[number, target.position]))
    chunks = (same[i : i + _MAX_TABLES] for same in grouped(keys) for i in range(0, len(same), _MAX_TABLES))
    return [_Stack(optimizer, [targets[i] for i in chunk], [states[i] for i in chunk]) for chunk in chunks]


def _gather(part: tf.Variable, rows: tf.Tensor) -> tf.Tensor:
    found = tf.raw_ops.ResourceGather(resource=part.handle, indices=rows, dtype=part.dtype)
    found.set_shape(rows.shape.concatenate(part.shape[1:]))
    return found
