"""Lists the state of a model that must be the same on all workers."""

from __future__ import annotations

import dataclasses
import weakref
from collections.abc import Mapping
from typing import Any

import keras
import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.data import object_settings as settings
from tfdist_ext._src.step.inputs import fingerprints
from tfdist_ext._src.synchronous.consistency import values
from tfdist_ext._src.synchronous.sharded_variable import WorkerShardedVariable

_OWNERS = (
    keras.Layer,
    keras.Loss,
    keras.Optimizer,
    keras.Regularizer,
    keras.constraints.Constraint,
    keras.optimizers.schedules.LearningRateSchedule,
    tf.Module,
    compat.LookupTable,
)
_TABLES = (
    tf.lookup.StaticHashTable,
    tf.lookup.experimental.MutableHashTable,
    tf.lookup.experimental.DenseHashTable,
)
_static_tables: weakref.WeakKeyDictionary[object, str] = weakref.WeakKeyDictionary()


@dataclasses.dataclass(frozen=True, eq=False)
class Item:
    """A variable, setting or lookup table.

    Attributes:
        label: Name for messages. It is not compared, because Keras numbers names per process.
        summary: The string that workers compare.
        value: The variable or tensor, if the item is one.
    """

    label: str
    summary: str
    value: tf.Variable | tf.Tensor | None = None


def mark_per_worker(value: Any) -> None:
    """Excludes a variable, a lookup table, or the settings and tables of a layer from all comparisons."""
    fingerprints.exclude(value)
    if isinstance(value, keras.Variable):
        fingerprints.exclude(compat.stored(value))
    elif isinstance(value, compat.LookupTable):
        fingerprints.exclude(value.resource_handle)
    if isinstance(value, _OWNERS):
        for _, attribute in compat.attribute_values(value):
            if isinstance(attribute, compat.LookupTable):
                mark_per_worker(attribute)


class ModelState:
    """The objects reachable from a model, in an order that does not depend on their names.

    Metrics, random generators and attributes named `cache` are omitted.

    Args:
        model: Keras model.
        with_optimizers: Whether to include optimizers and their variables.

    Attributes:
        owners: Pairs of a label and a layer, optimizer, loss, table or similar object.
        variables: Pairs of a label and a variable.
    """

    def __init__(self, model: keras.Model, *, with_optimizers: bool) -> None:
        self.owners: list[tuple[str, Any]] = []
        self.variables: list[tuple[str, tf.Variable]] = []
        self._sharded: list[WorkerShardedVariable] = []
        self._omitted = (keras.layers.InputLayer, *(() if with_optimizers else (keras.Optimizer,)))
        self._seen: set[int] = set()
        self._visit(model, "")

    def structure(self) -> dict[str, Item]:
        """Returns the classes of the objects and the types of the variables."""
        items = {"variables": Item("the number of variables", str(len(self.variables)))}
        for index, (label, variable) in enumerate(self.variables):
            items[f"variable {index}"] = Item(label, f"{variable.dtype.name}{variable.shape}")
        for index, (label, owner) in enumerate(self.owners):
            items[f"class {index}"] = Item(f"the class of {label}", type(owner).__name__)
        items["objects"] = Item("the number of layers, regularizers and other objects", str(len(self.owners)))
        return items

    def variable_values(self) -> dict[str, Item]:
        """Returns the fingerprints of the variables, optimizer hyperparameters and other scalars first."""
        ordered = sorted(self.variables, key=lambda pair: pair[1].shape.rank != 0)
        return {
            str(index): Item(label, values.fingerprint(variable), variable)
            for index, (label, variable) in enumerate(ordered)
        }

    def settings(self) -> dict[str, Item]:
        """Returns the settings, adapted state and lookup tables."""
        items = {}
        for index, table in enumerate(self._sharded):
            label = (
                f"the value last assigned to sharded variable `{table.name}` (load weights on every worker)"
            )
            items[f"sharded {index}"] = Item(label, table.assigned)
        for index, (label, owner) in enumerate(self.owners):
            if fingerprints.is_excluded(owner):
                continue
            if isinstance(owner, _TABLES):
                items[str(index)] = Item(label, _table_summary(owner))
                continue
            for name, value in (*settings.of(owner), *compat.hidden_settings(owner).items()):
                key, subject = f"{index} {name}", f"`{name.lstrip('_')}` of {label}"
                if settings.is_array(value):
                    tensor = tf.convert_to_tensor(value)
                    items[key] = Item(subject, f"{tensor.dtype.name}{tensor.shape}")
                    items[f"{key} value"] = Item(subject, values.fingerprint(tensor), tensor)
                else:
                    items[key] = Item(subject, settings.describe(value))
        return items

    def _visit(self, value: Any, label: str) -> None:
        if value is None or isinstance(value, (str, int, float)) or id(value) in self._seen:
            return
        self._seen.add(id(value))
        if isinstance(value, (list, tuple, Mapping)):
            for element in list(value.values() if isinstance(value, Mapping) else value):
                self._visit(element, label)
        elif isinstance(value, keras.Variable):
            self._visit(compat.stored(value), f"`{value.path}`")
        elif isinstance(value, WorkerShardedVariable):
            self._sharded.append(value)
        elif isinstance(value, tf.Variable):
            is_local = value.synchronization == tf.VariableSynchronization.ON_READ
            if not is_local and not fingerprints.is_excluded(value):
                self.variables.append((f"variable {label}", value))
        elif isinstance(value, _OWNERS) and not isinstance(value, self._omitted):
            if isinstance(value, (keras.Layer, keras.Optimizer)):
                label = f"{'layer' if isinstance(value, keras.Layer) else 'optimizer'} `{value.name}`"
            self.owners.append((label, value))
            for name, attribute in compat.attribute_values(value):
                # A tokenizer's cache depends on the examples that this worker has read.
                if name.lstrip("_") == "cache" and not isinstance(attribute, keras.Layer):
                    continue
                self._visit(attribute, f"`{name.lstrip('_')}` of {label}")


def _table_summary(table: Any) -> str:
    if table in _static_tables:
        return _static_tables[table]
    summary = fingerprints.of_table(table.resource_handle, table.key_dtype, table.value_dtype)
    if isinstance(table, tf.lookup.StaticHashTable):
        _static_tables[table] = summary
    return summary
