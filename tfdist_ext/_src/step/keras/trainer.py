"""Replaces the methods of Keras' trainer, which is where a model meets its strategy.

For a model that belongs to no strategy of this package, each replacement calls the original.
"""

from __future__ import annotations

import contextlib
import functools
import inspect
import itertools
from collections.abc import Callable, Iterable
from typing import Any

import keras

from tfdist_ext._src.base import compat
from tfdist_ext._src.step.keras import belonging, fused_updates, global_seeds
from tfdist_ext._src.step.keras.hooks import hooks_of_model
from tfdist_ext._src.step.keras.table_events import TableEvents
from tfdist_ext._src.step.loop import callbacks, epochs
from tfdist_ext._src.step.loop.epoch_events import EpochEvents
from tfdist_ext._src.step.loop.loop import Loop, Repeat, current
from tfdist_ext._src.step.loop.participant import Logs, Participant

_Method = Callable[..., Any]
_providers: list[Callable[[Loop], Iterable[Participant]]] = []


@functools.cache
def install() -> None:
    """Replaces the methods."""
    callbacks.install()
    epochs.install()
    trainer = compat.TensorFlowTrainer
    compat.replace(trainer, "compile", _compiling)
    for name in ("fit", "evaluate", "predict", "train_on_batch", "test_on_batch", "predict_on_batch"):
        compat.replace(trainer, name, _running)
    compat.replace(trainer, "_maybe_symbolic_build", _building)
    for name in ("train_function", "test_function", "predict_function"):
        compat.replace(trainer, f"make_{name}", functools.partial(_making, name))
    compat.replace(keras.callbacks.CallbackList, "on_epoch_end", _reporting_custom_epochs)


def join_every_loop(provide: Callable[[Loop], Iterable[Participant]]) -> None:
    """Calls a function before every later loop, under any strategy or none, and adds its participants."""
    install()
    _providers.append(provide)


def _compiling(original: _Method) -> _Method:
    def compile_checked(self: keras.Model, *args: Any, **kwargs: Any) -> None:
        belonging.check_scope(self, "compile")
        hooks = hooks_of_model(self)
        if hooks is None:
            original(self, *args, **kwargs)
            return
        # Optimizers and metrics that are given by name belong to the strategy, wherever `compile` is called.
        with compat.strategy_of(self).scope():
            original(self, *args, **kwargs)
        given = inspect.signature(original).bind_partial(self, *args, **kwargs).arguments
        fused_updates.note_jit_compile(self, given.get("jit_compile", "auto"))
        belonging.check_compiled(self)
        hooks.check_compiled(self)

    return compile_checked


def _running(original: _Method) -> _Method:
    kind, signature = original.__name__, inspect.signature(original)

    def run(self: keras.Model, *args: Any, **kwargs: Any) -> Any:
        belonging.check_scope(self, kind)
        try:
            given = signature.bind_partial(self, *args, **kwargs).arguments
        except TypeError:
            given = {}  # The call below raises Python's own error, which names the method.
        belonging.check_data(self, *(given.get(name) for name in ("x", "validation_data", "class_weight")))
        hooks = hooks_of_model(self)
        strategy = None if hooks is None else compat.strategy_of(self)

        def call() -> Any:
            with contextlib.nullcontext() if strategy is None else global_seeds.continuing_stream(strategy):
                return original(self, *args, **kwargs)

        for attempt in itertools.count():
            loop = Loop(kind, self, strategy, given, compat.is_validation(kwargs), attempt > 0)
            loop.add(
                [EpochEvents(loop), TableEvents(self), *(() if hooks is None else hooks.participants(loop))]
            )
            for provide in _providers:
                loop.add(provide(loop))
            with contextlib.suppress(Repeat):
                return loop.run(call)

    return run


def _reporting_custom_epochs(original: _Method) -> _Method:
    def on_epoch_end(self: keras.callbacks.CallbackList, epoch: int, logs: Logs = None) -> None:
        with contextlib.ExitStack() as stack:
            # Nothing here may communicate: a custom loop can drive its callbacks on some workers only.
            if current() is None:
                model = compat.model_of_callbacks(self)
                hooks = None if model is None else hooks_of_model(model)
                for timer in [
                    EpochEvents(Loop("fit", model)),
                    TableEvents(model),
                    *(() if hooks is None else hooks.timers(model)),
                ]:
                    stack.enter_context(timer.ending_epoch(epoch, logs))
            original(self, epoch, logs)

    return on_epoch_end


def _building(original: _Method) -> _Method:
    def build(self: keras.Model, iterator: epochs.Epochs | None = None, data_batch: Any = None) -> None:
        if (hooks := hooks_of_model(self)) is None:
            original(self, iterator=iterator, data_batch=data_batch)
        else:
            hooks.build(self, iterator, data_batch)

    return build


def _making(name: str, original: _Method) -> _Method:
    def make_function(self: keras.Model, force: bool = False) -> Any:
        hooks = hooks_of_model(self)
        if hooks is None or (getattr(self, name) is not None and not force):
            return original(self, force)
        setattr(self, name, getattr(hooks, name)(self))
        return None

    return make_function
