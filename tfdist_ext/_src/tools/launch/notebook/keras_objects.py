"""Decides how TensorFlow and Keras objects and settings are copied between a notebook and its tasks."""

from __future__ import annotations

import functools
import gc
import inspect
import types
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import keras
import numpy as np
import tensorflow as tf

from tfdist_ext._src.base.compat import layers_of, process_copies

_VARIABLES = (tf.Variable, keras.Variable)
_OWNERS_OF_VARIABLES = (keras.Layer, keras.Optimizer, keras.Metric)
_SET_BY_FIT = {"built", "history", "loss", "optimizer", "stop_training"}


def settings() -> Iterator[Callable[[], object]]:
    """Yields functions that give another process the global Keras state of this thread."""
    config = keras.config
    yield functools.partial(config.set_floatx, config.floatx())
    yield functools.partial(config.set_epsilon, config.epsilon())
    yield functools.partial(config.set_image_data_format, config.image_data_format())
    yield functools.partial(config.set_max_epochs, config.max_epochs())
    yield functools.partial(config.set_max_steps_per_epoch, config.max_steps_per_epoch())
    yield from process_copies.thread_settings()
    if (seed := process_copies.random_seed()) is not None:
        yield functools.partial(keras.utils.set_random_seed, seed)
    for name, value in keras.saving.get_custom_objects().items():
        # Modules register their objects when a task imports them.
        if getattr(value, "__module__", None) == "__main__":
            yield functools.partial(_register, name, value)


def problem_with_input(value: object, has_ps: bool) -> str | None:
    """Returns why an object must not be sent to the tasks and what to do instead, or None."""
    if isinstance(value, tf.distribute.Strategy):
        return "a strategy belongs to one process. Create it inside the function."
    if isinstance(value, tf.data.Dataset | tf.data.Iterator | tf.distribute.DistributedDataset):
        return "a dataset belongs to one process. Create it inside the function, from NumPy arrays or files."
    if has_ps and isinstance(value, tf.Tensor):
        return (
            "`ParameterServerStrategy` invalidates tensors that exist before it. Use a NumPy array instead."
        )
    if isinstance(value, (keras.Model, keras.random.SeedGenerator, *_VARIABLES)) or (
        isinstance(value, _OWNERS_OF_VARIABLES) and value.variables
    ):
        return (
            f"a copy of the `{type(value).__name__}` would be outside the strategy's scope, and would not be "
            "distributed. Create or load it inside the function, under `strategy.scope()`. To keep its weights, pass "
            "them as NumPy arrays, such as `model.get_weights()`."
        )
    return None


def reduce_function(value: object) -> Any:
    """Returns the pickle reduction of a `tf.function` without its graphs, or None for other objects."""
    if isinstance(value, tf.types.experimental.PolymorphicFunction):
        return process_copies.reduce_untraced(value)
    return None


def reduce_result(value: Any) -> Any:
    """Returns the pickle reduction that detaches an object from its strategy, or None if it needs none.

    Raises:
        TypeError: The object is a strategy, a dataset, or a model whose copy would differ.
    """
    if isinstance(value, tf.distribute.Strategy | tf.data.Dataset):
        raise TypeError("strategies and datasets belong to one process")
    if isinstance(value, _VARIABLES):
        return np.asarray, (value.numpy(),)
    if type(value) is keras.callbacks.History:
        return (
            type(value),
            (),
            {name: one for name, one in vars(value).items() if not isinstance(one, keras.Model)},
        )
    if isinstance(value, _OWNERS_OF_VARIABLES):
        stored: Any = _custom_objects(value), *value.__reduce__()
        if incomplete := next(filter(_lacks_arguments, _layers(value)), None):
            if list(map(_settings_of, _layers(_load(*stored)))) != list(map(_settings_of, _layers(value))):
                raise TypeError(
                    f"`{type(incomplete).__name__}` does not define `get_config`, so it would be rebuilt with the "
                    "default arguments of its constructor, and differ from the trained model. Define `get_config`"
                )
        return _load, stored
    return None


def _layers(owner: object) -> list[keras.Layer]:
    return list(layers_of(owner)) if isinstance(owner, keras.Layer) else []


def _lacks_arguments(layer: keras.Layer) -> bool:
    """Returns whether Keras' automatic configuration is used for a model, where it ignores the given arguments."""
    if not isinstance(layer, keras.Model) or type(layer).get_config is not keras.Model.get_config:
        return False
    return bool(
        inspect.signature(type(layer)).parameters.keys() - {"name", "trainable", "dtype", "args", "kwargs"}
    )


def _settings_of(layer: keras.Layer) -> object:
    """Returns the configuration of a layer of Keras, or the attributes that the code of another layer uses."""
    own = [kind for kind in type(layer).__mro__ if not kind.__module__.startswith(("keras.", "tensorflow."))]
    if type(layer) not in own:
        return type(layer), _comparable({} if isinstance(layer, keras.Model) else layer.get_config())
    members: list[Any] = [one for kind in own for one in vars(kind).values()]
    members += [one.fget for one in members if isinstance(one, property)]
    functions = [inspect.unwrap(one) for one in members]
    names = {name for one in functions if inspect.isfunction(one) for name in _names_in(one.__code__)}
    return type(layer), _comparable(
        {name: vars(layer)[name] for name in names & vars(layer).keys() - _SET_BY_FIT}
    )


def _names_in(code: types.CodeType) -> set[str]:
    nested = (_names_in(one) for one in code.co_consts if isinstance(one, types.CodeType))
    return set(code.co_names).union(*nested)


def _comparable(value: Any) -> object:
    """Returns something that is equal for equal settings. Layers and variables are compared or copied otherwise."""
    if isinstance(value, Mapping):
        return {
            key: _comparable(one) for key, one in value.items() if key not in ("name", "shared_object_id")
        }
    if isinstance(value, list | tuple):
        return list(map(_comparable, value))
    if isinstance(value, (*_OWNERS_OF_VARIABLES, *_VARIABLES)):
        return None if isinstance(value, _VARIABLES) else type(value)
    if isinstance(value, np.ndarray | np.generic) or (
        isinstance(value, tf.Tensor) and hasattr(value, "numpy")
    ):
        return np.asarray(value).tolist()
    if isinstance(value, types.FunctionType):
        return (
            value.__code__,
            value.__defaults__,
            [
                _comparable(one.cell_contents)
                for one in value.__closure__ or ()
                if not callable(one.cell_contents)
            ],
        )
    is_configurable = any("get_config" in vars(base) for base in type(value).__mro__)
    return (type(value), _comparable(value.get_config())) if is_configurable else value


def _custom_objects(owner: object) -> dict[str, Any]:
    """Returns the classes and functions that the configuration of a Keras object names, registered or not."""
    config = repr(keras.saving.serialize_keras_object(owner))
    found: dict[str, Any] = {}
    pending, seen = [owner], {id(owner)}
    for value in pending:
        definition = value if isinstance(value, types.FunctionType) else type(value)
        is_configurable = any("get_config" in vars(base) for base in type(value).__mro__)
        if (is_configurable or definition is value) and not str(definition.__module__).startswith("keras."):
            name = keras.saving.get_registered_name(definition)
            if repr(name) in config:
                found.setdefault(name, definition)
        if is_configurable or isinstance(value, dict | list | tuple):
            parts = {id(part): part for part in gc.get_referents(value) if id(part) not in seen}
            pending += parts.values()
            seen.update(parts)
    return found


def _register(name: str, value: object) -> None:
    package, separator, own_name = name.partition(">")
    if separator:
        keras.saving.register_keras_serializable(package, own_name)(value)
    else:
        keras.saving.get_custom_objects()[name] = value


def _load(custom_objects: dict[str, Any], load: Callable[..., Any], arguments: tuple[Any, ...]) -> Any:
    with keras.saving.custom_object_scope(custom_objects):
        return load(*arguments)
