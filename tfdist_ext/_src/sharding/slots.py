"""Decides which variables of an optimizer are slots with one entry for each row of a table.

Keras does not record which variable a slot belongs to. Among the variables with as many rows, it is the one after
which the slot is named, as by `add_variable_from_reference`, or else the one at its position in a list of slots.
"""

from __future__ import annotations

import collections
import weakref
from collections.abc import Sequence

import keras
import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.sharding.initial_values import InitialValue
from tfdist_ext._src.sharding.variable import ShardedValue, is_sharded

# A variable of an optimizer, and those that it may belong to.
_State = tuple[keras.Variable, Sequence[keras.Variable]]
# For each optimizer: its number of variables, and these by `id` of each possible owner.
_states: weakref.WeakKeyDictionary[keras.Optimizer, tuple[int, dict[int, list[_State]]]] = (
    weakref.WeakKeyDictionary()
)


def row_slots(optimizer: keras.Optimizer, table: keras.Variable) -> list[keras.Variable]:
    """Returns the slots whose first axis is the rows of a table, including its moving average and gradient accumulator.

    Args:
        optimizer: Any optimizer, also a `LossScaleOptimizer` or `MultiOptimizer`. It has no slots until it is built.
        table: A variable with at least one axis.

    Raises:
        ValueError: An optimizer variable could belong to this table or to another variable.
    """
    found = []
    for inner in compat.innermost_optimizers(optimizer):
        for state, owners in _states_of(inner, table):
            if compat.whole_shape(state)[:1] == compat.whole_shape(table)[:1] and has_rows(
                inner, table, state
            ):
                if len(owners) > 1:
                    raise _unknown_owner(table, state)
                found.append(state)
    return found


def has_rows(optimizer: keras.Optimizer, table: keras.Variable, state: keras.Variable) -> bool:
    """Returns whether a variable that the update of a table uses has the rows of that table.

    Raises:
        ValueError: It could also have the columns of the table.
    """
    shape, table_shape = compat.whole_shape(state), compat.whole_shape(table)
    if shape == table_shape:
        return True
    if shape[:1] != table_shape[:1] or not any(state is one for one, _ in _states_of(optimizer, table)):
        return False
    if factors := compat.factored_slots(optimizer, table):
        return state is factors[0]
    if len(shape) == 1 and shape[0] > 1 and shape[0] in table_shape[1:]:
        raise ValueError(
            f"Optimizer variable `{state.path}` of shape {shape} could have the rows or the columns of `{table.path}` "
            f"of shape {table_shape}. Create it with shape {(shape[0], 1)} or {(1, shape[0])}."
        )
    return True


def check_layout(table: keras.Variable, slot: keras.Variable) -> None:
    """Raises a `ValueError` unless a slot with the rows of a table is sharded like it."""
    if _layout(slot) != _layout(table):
        raise _unknown_owner(table, slot)


def check_layouts(optimizer: keras.Optimizer, table: keras.Variable) -> None:
    """Like `check_layout`, for each variable of an innermost optimizer that may have the rows of a table."""
    for state, _ in _states_of(optimizer, table):
        if has_rows(optimizer, table, state):
            check_layout(table, state)


def colocation_of(initial: object) -> tf.Variable | compat.ShardedVariable | None:
    """Returns the variable whose rows a new optimizer variable has, or None if it is unknown how to shard it."""
    optimizer = compat.optimizer_adding_variable()
    # Adafactor's update needs whole factors.
    if (
        optimizer is None
        or isinstance(optimizer, keras.optimizers.Adafactor)
        or not isinstance(initial, InitialValue)
    ):
        return None
    owners = _candidates(optimizer, initial.path.rpartition("/")[2], tuple(initial.shape))
    if not owners or (len(owners) > 1 and not all(map(is_sharded, owners))):
        return None
    return compat.stored(owners[0]) if all(_layout(v) == _layout(owners[0]) for v in owners) else None


def _candidates(optimizer: keras.Optimizer, name: str, shape: tuple[int, ...]) -> list[keras.Variable]:
    """Returns the variables that a slot with this name and first dimension may belong to."""
    if not shape:
        return []
    trained = [v for v in compat.variables_of(optimizer) if isinstance(v, keras.Variable)]
    named = [v for v in trained if f"{name}_".startswith(v.path.replace("/", "_") + "_")]
    if named:
        longest = max(len(v.path) for v in named)
        trained = [v for v in named if len(v.path) == longest]
    elif set(shape) == {1}:
        return []  # Like a scalar, it is shared by all variables.
    # A vector may also have the columns of a variable.
    return [v for v in trained if shape[0] in compat.whole_shape(v)[: 1 if shape[1:] else None]]


def _owners(optimizer: keras.Optimizer, state: keras.Variable) -> list[keras.Variable]:
    """Like `_candidates`, for an optimizer that is built."""
    shape = compat.whole_shape(state)
    owners = _candidates(optimizer, state.name, shape)
    if not shape or len(owners) == 1:
        return owners
    trained = compat.variables_of(optimizer)
    listed = [
        variable
        for slots in compat.slot_lists(optimizer)
        for slot, variable in zip(slots, trained, strict=True)
        if slot is state and isinstance(variable, keras.Variable)
    ]
    return listed or owners


def _states_of(optimizer: keras.Optimizer, variable: keras.Variable) -> Sequence[_State]:
    """Returns the variables of an innermost optimizer that may belong to a variable."""
    states = optimizer.variables
    if (known := _states.get(optimizer)) is None or known[0] != len(states):
        _states[optimizer] = known = len(states), collections.defaultdict(list)
        for state in states:
            for owner in (owners := _owners(optimizer, state)):
                known[1][id(owner)].append((state, owners))
    return known[1].get(id(variable), ())


def _layout(variable: keras.Variable) -> object:
    if not is_sharded(variable):
        return None
    value = ShardedValue.of(variable)
    return value.axis, value.layout.blocks


def _unknown_owner(table: keras.Variable, state: keras.Variable) -> ValueError:
    return ValueError(
        f"Optimizer variable `{state.path}` has as many rows as `{table.path}`, but it is unknown which variable it "
        "belongs to. In the optimizer's `build`, call `super().build(variables)` first, and name each slot after its "
        'variable: `name=variable.path.replace("/", "_") + "_slot"`. The paths of the variables must be unique.'
    )
