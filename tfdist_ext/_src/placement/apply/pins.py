"""Binds a Keras layer to an owner, on whose device it runs and creates its weights."""

from __future__ import annotations

import contextlib
import functools
import threading
from collections.abc import Callable, Iterator
from typing import Any

import keras
import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.placement.apply import slots
from tfdist_ext._src.placement.apply.owners import Owner, owner_of
from tfdist_ext._src.placement.model.devices import short_device

_Scope = Callable[[], contextlib.AbstractContextManager[Any]]
_PIN = "_tfdist_ext_pin"


class _Thread(threading.local):
    is_suspended = False


_thread = _Thread()


@contextlib.contextmanager
def suspended() -> Iterator[None]:
    """Calls pinned layers without requesting their devices."""
    before, _thread.is_suspended = _thread.is_suspended, True
    try:
        yield
    finally:
        _thread.is_suspended = before


def are_active() -> bool:
    """Returns whether pins apply here. Input pipelines run on the host."""
    return not _thread.is_suspended and not (tf.inside_function() and compat.in_dataset_function())


def owner_of_layer(layer: keras.Layer) -> Owner | None:
    """Returns the owner that a layer is pinned to."""
    return vars(layer)[_PIN].owner if _PIN in vars(layer) else None


def pin(layer: keras.Layer, owner: Owner | None, scope: _Scope | None = None) -> None:
    """Sets or removes the owner of a layer, whose constructor need not have run.

    Args:
        layer: The layer. Its existing weights and its sublayers stay where they are.
        owner: The new owner.
        scope: Replaces the owner's device scope around `build` and `call`. Without it, the code of a layer with
            sublayers has no device of its own, and follows their outputs.
    """
    slots.install()
    if _PIN not in vars(layer):
        vars(layer)[_PIN] = _Pin(layer)
    vars(layer)[_PIN].change(owner, scope)


class _Pin:
    def __init__(self, layer: keras.Layer):
        self.owner: Owner | None = None
        self._layer, self._has_call = layer, False
        self._scope: _Scope | None = None
        compat.enclose_layer(layer, self._running)
        vars(layer)["add_weight"] = _within(self._creating, layer.add_weight)

    def change(self, owner: Owner | None, scope: _Scope | None) -> None:
        self.owner, self._scope = owner, scope
        self._enclose_call()
        for weight in compat.own_weights(self._layer):
            self._claim(weight)

    def _enclose_call(self) -> None:
        # Rematerialization bypasses `__call__`. Only the constructor decides which `call` a model has.
        if not self._has_call and "built" in vars(self._layer):
            self._has_call = True
            vars(self._layer)["call"] = _within(self._calling, self._layer.call)

    @contextlib.contextmanager
    def _calling(self) -> Iterator[None]:
        if compat.name_scope_caller() is self._layer:  # `__call__` has entered the scope.
            yield
            return
        with tf.name_scope(self._layer.name), self._running():
            yield

    @contextlib.contextmanager
    def _running(self) -> Iterator[None]:
        self._enclose_call()
        is_container = compat.has_sublayers(self._layer) and not isinstance(self._layer, keras.layers.RNN)
        if self.owner is None or not are_active() or (is_container and not self._scope):
            yield
            return
        with (
            (self._scope or self.owner.device_scope)(),
            contextlib.nullcontext() if tf.distribute.has_strategy() else self.owner.tracing(),
            self._claiming(),
        ):
            yield

    @contextlib.contextmanager
    def _creating(self) -> Iterator[None]:
        with self.owner.device_scope() if self.owner else contextlib.nullcontext(), self._claiming():
            yield

    @contextlib.contextmanager
    def _claiming(self) -> Iterator[None]:
        before = {id(weight): weight for weight in compat.own_weights(self._layer)}
        yield
        for weight in compat.own_weights(self._layer):
            if id(weight) not in before and owner_of(compat.stored(weight)) is None:
                self._claim(weight)

    def _claim(self, weight: keras.Variable) -> None:
        @contextlib.contextmanager
        def deferred() -> Iterator[None]:
            with self._creating():
                yield
            self._claim(weight)

        value = compat.stored(weight)
        if self.owner is None or tf.distribute.has_strategy():
            return
        if value is None:
            compat.enclose_deferred_creation(self._layer, weight, deferred)
        elif isinstance(value, tf.Variable) and not isinstance(value, tf.distribute.DistributedValues):
            if self.owner.is_provisional or short_device(value.device) == self.owner.device:
                self.owner.claim(value)
                compat.access_in_place(weight)


def _within(scope: _Scope, method: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(method)
    def enclosed(*args: Any, **kwargs: Any) -> Any:
        with scope():
            return method(*args, **kwargs)

    return enclosed
