"""Creates a Keras model whose layers are spread over the devices of this process."""

from __future__ import annotations

import math
import numbers
import warnings
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import keras
import numpy as np
import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.placement.apply import pins
from tfdist_ext._src.placement.apply.owners import Owner
from tfdist_ext._src.placement.layers import dry_run, planning, reporting
from tfdist_ext._src.placement.layers.units import Units
from tfdist_ext._src.placement.model.devices import (
    HOST,
    default_device,
    local_devices,
    require_device,
    short_device,
)
from tfdist_ext._src.placement.report.explanation import local_machine

# The rest is for fragmentation and for the workspace of cuDNN and cuBLAS.
_USABLE_SHARE = 0.85


def place_model(
    model_fn: Callable[[], keras.Model],
    batch: Any,
    devices: Sequence[str],
    memory_bytes: float | Mapping[str, float] | None = None,
) -> keras.Model:
    """Creates a compiled Keras model with its layers spread over devices, so that training fits in their memory.

    The plan is made before the weights are allocated, and counts weights, optimizer slots, gradients and activations.
    Each layer's slots, backward pass and update stay with it. A model that fits on the first device stays there.
    Embedding tables that do not fit go to the host, and only their looked-up rows cross. A model that is not entirely
    on the default device runs without XLA. `explain(model)` shows the plan.

    Runs on: one process, outside any strategy's scope.

    Args:
        model_fn: Creates and compiles the model. It is called twice, first with weights that have no values: it may
            load weights, but not read them.
        batch: The largest training batch, such as `(x[:32], y[:32])`. Only shapes and dtypes are used, so
            a `tf.TensorSpec` can replace each array.
        devices: Names such as `["GPU:0", "GPU:1"]`.
        memory_bytes: The limit for each of `devices`, or limits by device name. The default is 85% of a GPU's free
            memory, and no limit for a CPU.

    Returns:
        The built model.

    Raises:
        InfeasiblePlacementError: The model does not fit. The message names a layer and the missing bytes.
        ValueError: An argument is invalid, or the two calls of `model_fn` create different weights.

    Example:
        >>> def model_fn():
        ...     model = keras.Sequential([keras.Input([4]), keras.layers.Dense(2)])
        ...     model.compile("adam", "mse")
        ...     return model
        >>> place_model(model_fn, (np.ones([8, 4]), np.ones([8, 2])), ["CPU:0"]).count_params()
        10
    """
    if isinstance(model_fn, keras.Layer) or not callable(model_fn):
        raise ValueError(
            f"Argument `model_fn` must be a function that creates a model; received {model_fn!r}."
        )
    if tf.distribute.has_strategy():
        raise ValueError(
            "`place_model` uses the devices of one process, and cannot run in a strategy's scope or under "
            "`tfdist-ext train`. To spread a model over workers, use `shard_weights=True`."
        )
    devices, batch = _checked_devices(devices), _specs(batch)
    machine = local_machine(_limits(memory_bytes, devices))
    run = dry_run.dry_run(model_fn, batch)
    units = Units(run, machine.devices)
    plan = planning.plan_layers(units.graph, units.by_name, machine, devices, HOST)
    if units.notes and any(device.memory_bytes < math.inf for device in machine.devices):
        warnings.warn(f"Leave room in `memory_bytes`: {'; '.join(units.notes)}.", stacklevel=2)
    device_of = {units.graph.group_of(name): device for name, device in plan.devices.items()}
    model = _created(model_fn, batch, run, units, _owners(units, device_of, devices))
    planned = [
        (one.shape, device_of.get(units.of_variable(compat.stored(one)).name)) for one in run.model.weights
    ]
    _verify(model, planned)
    reporting.attach(model, units, plan, machine, devices)
    return model


def _checked_devices(devices: Sequence[str]) -> list[str]:
    given = [] if isinstance(devices, str) else devices or []
    names = [
        require_device(one.name if isinstance(one, tf.config.LogicalDevice) else str(one)) for one in given
    ]
    usable = [name for name in local_devices() if not name.startswith("TPU")]
    if not names or len(set(names) & set(usable)) != len(names):
        raise ValueError(
            f"Argument `devices` must be a list of distinct names from {usable}; received {devices!r}."
        )
    return names


def _limits(memory_bytes: float | Mapping[str, float] | None, devices: list[str]) -> dict[str, float]:
    if isinstance(memory_bytes, Mapping):
        limits = {require_device(name): limit for name, limit in memory_bytes.items()}
    else:
        limits = {} if memory_bytes is None else dict.fromkeys(devices, memory_bytes)
    if not all(isinstance(limit, numbers.Real) and float(limit) > 0 for limit in limits.values()):
        raise ValueError(
            f"Argument `memory_bytes` must consist of positive numbers; received {memory_bytes!r}."
        )
    for device, capacity in compat.device_memory_limits().items():
        if (name := short_device(device)) in devices and name.startswith("GPU") and name not in limits:
            limits[name] = _USABLE_SHARE * (
                capacity - tf.config.experimental.get_memory_info(name)["current"]
            )
    return limits


def _specs(batch: Any) -> Any:
    def spec(value: Any) -> tf.TypeSpec | None:
        found = tf.type_spec_from_value(value) if tf.is_tensor(value) else value
        if not isinstance(found, tf.TypeSpec) and hasattr(value, "__array__"):
            array = np.asarray(value)  # `fit` converts arrays likewise.
            kinds = {"f": keras.config.floatx(), **dict.fromkeys("OSU", "string")}
            found = tf.TensorSpec(array.shape, kinds.get(array.dtype.kind, array.dtype))
        is_dense = isinstance(found, tf.TensorSpec) and found.shape.is_fully_defined()
        if not (is_dense or isinstance(found, tf.RaggedTensorSpec | tf.SparseTensorSpec | None)):
            raise ValueError(
                "Argument `batch` must consist of arrays, tensors or specs of known shape, such as `(x[:32], y[:32])` "
                f"or `next(iter(dataset))`; it contains {value!r}."
            )
        return found

    return tf.nest.map_structure(spec, keras.tree.lists_to_tuples(batch))


def _owners(units: Units, device_of: Mapping[str, str], devices: list[str]) -> dict[dry_run.LayerKey, Owner]:
    """Returns the owner of each layer, or none if all are on the default device."""
    owners, last = {}, devices[0]
    for key, (unit, after) in units.of_layer.items():
        device = device_of.get(
            unit.name, last
        )  # A layer that does nothing in training joins its predecessor.
        last = device if device in devices else last
        owners[key] = dry_run.leading(Owner(device), Owner(device_of.get(after.name, last)))
    used = {device_of.get(unit.name, devices[0]) for pair in units.of_layer.values() for unit in pair}
    return {} if used == {default_device()} else owners


def _created(
    model_fn: Callable[[], keras.Model],
    batch: Any,
    run: dry_run.DryRun,
    units: Units,
    owners: Mapping[dry_run.LayerKey, Owner],
) -> keras.Model:
    with dry_run.pinning_new_layers(owners.get) as layers:
        model = model_fn()
        if run.builds_in_step:
            dry_run.traced_step(model, batch)
    _warn_of_different_seeds(run.seeds, dry_run.explicit_seeds(layers))
    for key in owners.keys() & layers.keys():
        layer = layers[key]
        layer.supports_jit = False  # XLA cannot use the variables of another device.
        if isinstance(layer, keras.Model):
            layer.jit_compile = False
            vars(layer)["export"] = pins.suspended()(layer.export)  # The server has other devices.
        if units.of_layer[key][0].is_table and owners[key].device.startswith("CPU"):
            for table in compat.own_weights(layer):
                compat.read_table_without_copies(layer, table, pins.are_active)
    return model


def _warn_of_different_seeds(first: Mapping[str, int], second: Mapping[str, int]) -> None:
    if name := next((name for name, seed in second.items() if first.get(name, seed) != seed), None):
        warnings.warn(
            f"`place_model` calls `model_fn` twice, and {name} got the seeds {first[name]} and {second[name]}. The "
            "model uses the second, so its results can differ from those of one call. Choose seeds outside `model_fn`.",
            stacklevel=4,
        )


def _verify(model: keras.Model, planned: list[tuple[tf.TensorShape, str | None]]) -> None:
    if any(isinstance(compat.stored(weight), compat.UnallocatedVariable) for weight in model.weights):
        raise ValueError("`model_fn` must not cache its layers: those of its first call have no values.")
    if [weight.shape for weight in model.weights] != [shape for shape, _ in planned]:
        raise ValueError("`model_fn` must create the same layers and weights in each call.")
    for weight, (_, device) in zip(model.weights, planned, strict=True):
        # GPUs cannot hold all other dtypes.
        if device and "float" in weight.dtype and short_device(compat.stored(weight).device) != device:
            raise ValueError(
                f"Weight {weight.path!r} was planned for {device}, but is on {compat.stored(weight).device}. "
                "`model_fn` must create the same layers in each call, and choose devices only with `placement.on`."
            )
