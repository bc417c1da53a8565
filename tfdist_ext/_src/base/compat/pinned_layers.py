"""Private names of TensorFlow and Keras for keeping a layer, its weights and their updates on one device."""

from __future__ import annotations

import contextlib
import functools
import sys
import threading
import weakref
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager
from typing import Any

import keras
import tensorflow as tf
from keras.src import backend
from tensorflow.python import pywrap_tfe
from tensorflow.python.client import pywrap_tf_session
from tensorflow.python.eager import context as eager_context

from tfdist_ext._src.base.compat import patches

_Scope = Callable[[], AbstractContextManager[Any]]


class _Observers(threading.local):
    active: tuple[Callable[[keras.Layer], None], ...] = ()


_observers = _Observers()


def _observed(original: Callable[..., keras.Layer]) -> Callable[..., keras.Layer]:
    def create_layer(cls: type, *args: Any, **kwargs: Any) -> keras.Layer:
        layer = original(cls, *args, **kwargs)
        for observe in _observers.active:
            observe(layer)
        return layer

    return create_layer


@functools.cache
def _observe_new_layers() -> None:
    patches.replace(keras.layers.Layer, "__new__", _observed)


@contextlib.contextmanager
def observing_new_layers(observe: Callable[[keras.Layer], None]) -> Iterator[None]:
    """Calls a function on each layer that this thread creates, before its constructor. Outer blocks come first."""
    _observe_new_layers()
    before = _observers.active
    _observers.active = (*before, observe)
    try:
        yield
    finally:
        _observers.active = before


def enclose_layer(layer: keras.Layer, scope: _Scope) -> None:
    """Enters a scope around each `build` and `__call__`, including masks, regularizers and quantized calls."""
    open_name_scope = layer._open_name_scope

    @contextlib.contextmanager
    def enclosed() -> Iterator[None]:
        with open_name_scope(), scope():
            yield

    vars(layer)["_open_name_scope"] = enclosed


def own_weights(layer: keras.Layer) -> list[keras.Variable]:
    """Returns the weights of a layer without those of its sublayers, also before its constructor has run."""
    return [*vars(layer).get("_trainable_variables", ()), *vars(layer).get("_non_trainable_variables", ())]


def has_sublayers(layer: keras.Layer) -> bool:
    """Returns whether a layer contains other layers."""
    return bool(vars(layer).get("_layers"))


def enclose_deferred_creation(layer: keras.Layer, weight: keras.Variable, scope: _Scope) -> None:
    """Enters a scope when Keras creates the value of a weight that was added during shape inference."""

    def initialize() -> None:
        del vars(weight)["_deferred_initialize"]
        with backend.name_scope(layer.name, caller=layer), scope():
            weight._deferred_initialize()

    vars(weight)["_deferred_initialize"] = initialize


def access_in_place(variable: keras.Variable) -> None:
    """Keeps eager reads and assignments, as in saving and loading, from copying a variable to the default device."""
    device = variable._value.device

    def in_place(reference: Callable[[], Any], method: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        is_unplaced = tf.executing_eagerly() and not eager_context.context().device_name
        with tf.device(device) if is_unplaced else contextlib.nullcontext():
            return method(reference(), *args, **kwargs)

    for one, name in (variable, "assign"), (variable._value, "assign"), (variable._value, "read_value"):
        vars(one)[name] = functools.partial(in_place, weakref.ref(one), getattr(type(one), name))


def read_table_without_copies(
    layer: keras.Layer, table: keras.Variable, is_wanted: Callable[[], bool]
) -> None:
    """Keeps a lookup from copying its whole table, as it would after a sparse update or under mixed precision."""
    reference, read = weakref.ref(table._value), type(table._value)._read_variable_op
    vars(table._value)["_read_variable_op"] = lambda no_copy=False: read(reference(), no_copy or is_wanted())
    if type(layer).call is keras.layers.Embedding.call:  # It casts the rows.
        table._autocast = False


def move_if_unused(variable: keras.Variable, device: str) -> None:
    """Recreates a variable on a device, unless a traced function or other code refers to its `tf.Variable`."""
    old = variable._value
    with tf.init_scope(), tf.device(device):
        variable._initialize(tf.identity(old))
    # A graph holds only the handle, and the variable weakly.
    if sys.getrefcount(old.handle) != sys.getrefcount(variable._value.handle):
        variable._value = old
        return
    old = weakref.ref(old)
    if old() is not None:
        variable._value = old()


def skip_gradient_reduction(optimizer: keras.Optimizer) -> None:
    """Omits the all-reduce of an optimizer without a strategy, which passes all gradients through one device."""
    vars(optimizer)["_all_reduce_sum_gradients"] = lambda pairs: pairs


def device_memory_limits() -> dict[str, int]:
    """Returns the bytes that TensorFlow may allocate on each device, by its full name."""
    context, api = eager_context.context(), pywrap_tf_session
    context.ensure_initialized()
    devices = pywrap_tfe.TFE_ContextListDevices(context._handle)
    try:
        return {
            pywrap_tfe.TF_DeviceListName(devices, index): api.TF_DeviceListMemoryBytes(devices, index)
            for index in range(pywrap_tfe.TF_DeviceListCount(devices))
        }
    finally:
        pywrap_tfe.TF_DeleteDeviceList(devices)
