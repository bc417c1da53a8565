"""Keeps a strategy's scope open for a whole script that knows nothing about it."""

from __future__ import annotations

import contextlib
import functools
import itertools
import sys
from collections.abc import Callable
from typing import Any

import tensorflow as tf
from keras.src.backend.common import global_state
from keras.src.distribution import distribution_lib
from tensorflow.python.distribute import distribute_lib
from tensorflow.python.eager import context
from tensorflow.python.saved_model import load

from tfdist_ext._src.base.compat import patches

_layers = itertools.count()


def around_graph_resets(around: Callable[[], contextlib.AbstractContextManager[None]]) -> None:
    """Runs every reset of the default graph, which holds the open scopes, in a context. `clear_session` resets it."""

    def wrap(original: Callable[[], None]) -> Callable[[], None]:
        def reset_default_graph() -> None:
            with around():
                original()

        return reset_default_graph

    patches.replace(tf.compat.v1, "reset_default_graph", wrap)


def before_new_strategies(call: Callable[[Any, Any], None]) -> None:
    """Calls a function with every new strategy and its `extended`, before either has been initialized."""

    def wrap(original: Callable[..., None]) -> Callable[..., None]:
        def initialize(self: Any, container_strategy: Any) -> None:
            if not isinstance(self, distribute_lib._DefaultDistributionExtended):
                call(container_strategy, self)
            original(self, container_strategy)

        return initialize

    patches.replace(tf.distribute.StrategyExtended, "__init__", wrap, layer=next(_layers))


def ignore_late_configuration(report: Callable[[str], None]) -> None:
    """Makes the `tf.config` functions that fail once TensorFlow is initialized report their name instead."""

    def wrap(name: str, original: Callable[..., None]) -> Callable[..., None]:
        def configure(self: context.Context, *args: Any, **kwargs: Any) -> None:
            try:
                original(self, *args, **kwargs)
            except RuntimeError:
                if not self._initialized:
                    raise
                report(name)

        return configure

    def wrap_setter(name: str, original: Any) -> property:
        return property(original.fget, wrap(name, original.fset))

    for name in ("set_visible_devices", "set_memory_growth", "set_logical_device_configuration"):
        patches.replace(context.Context, name, functools.partial(wrap, name))
    for name in ("intra_op_parallelism_threads", "inter_op_parallelism_threads"):
        patches.replace_property(context.Context, name, functools.partial(wrap_setter, f"set_{name}"))


def run_as_without_scope(applies: Callable[[], bool]) -> None:
    """Makes functions that fail in a scope, outside its replicas, act as without a strategy while `applies()`."""

    def wrap(original: Callable[..., Any]) -> Callable[..., Any]:
        def call(*args: Any, **kwargs: Any) -> Any:
            if not applies():
                return original(*args, **kwargs)
            distribute_lib._push_per_thread_mode(distribute_lib._get_default_replica_mode())
            try:
                return original(*args, **kwargs)
            finally:
                distribute_lib._pop_per_thread_mode()

        return call

    for owner, name in (
        (tf.GradientTape, "gradient"),
        (tf.GradientTape, "watch"),
        (tf.nn, "compute_average_loss"),
        (tf.nn, "scale_regularization_loss"),
        (load._WrapperFunction, "_call_flat"),
    ):
        patches.replace(owner, name, wrap, layer=-1)


def before_setting_distribution(call: Callable[[Any], None]) -> None:
    """Calls a function with the argument of `set_distribution`, also where the script has imported that by name.

    Keras' data adapters no longer see a `DataParallel`, because they would shard input that the strategy divides.
    """

    class _GlobalState:
        def __getattr__(self, name: str) -> Any:
            return getattr(global_state, name)

        def get_global_attribute(self, *args: Any, **kwargs: Any) -> Any:
            value = global_state.get_global_attribute(*args, **kwargs)
            if isinstance(value, distribution_lib.DataParallel):
                caller = sys._getframe(2).f_globals.get("__name__", "")  # Of `distribution()`.
                if caller.startswith("keras.src.trainers.data_adapters"):
                    return None
            return value

        def set_global_attribute(self, name: str, value: Any) -> None:
            if name == distribution_lib.GLOBAL_ATTRIBUTE_NAME:
                call(value)
            global_state.set_global_attribute(name, value)

    patches.assign(distribution_lib, "global_state", _GlobalState())


def describe_data_parallel(value_of: Callable[[str], int | None]) -> None:
    """Makes the properties of `DataParallel` that describe the cluster return `value_of(name)`, unless it is None."""

    def wrap(name: str, original: Any) -> property:
        def get(self: Any) -> Any:
            value = value_of(name) if isinstance(self, distribution_lib.DataParallel) else None
            return original.fget(self) if value is None else value

        return property(get, doc=original.__doc__)

    for owner, name in (
        (distribution_lib.Distribution, "num_processes"),
        (distribution_lib.Distribution, "data_shard_id"),
        (distribution_lib.DataParallel, "num_model_replicas"),
    ):
        patches.replace_property(owner, name, functools.partial(wrap, name))
