"""Finds out whether user code runs between the batches of a Keras loop."""

from __future__ import annotations

import inspect

import keras

from tfdist_ext._src.step.loop import loop as loops

_HOOKS = {
    "fit": ("on_train_batch_begin", "on_train_batch_end", "on_batch_begin", "on_batch_end"),
    "evaluate": ("on_test_batch_begin", "on_test_batch_end"),
    "predict": ("on_predict_batch_begin", "on_predict_batch_end"),
}
# The hooks of these classes use only their arguments.
_PASSIVE = (keras.callbacks.Callback, keras.callbacks.ProgbarLogger, keras.callbacks.TensorBoard)


def may_intervene(model: keras.Model, *kinds: str) -> bool:
    """Returns whether anything could stop the current loop of a model, or access its variables, between batches.

    That is assumed unless the loop is of one of the given kinds.
    """
    loop = loops.current()
    if loop is None or loop.model is not model or loop.kind not in kinds:
        return True
    if loop.callbacks is None or type(loop.callbacks) is not keras.callbacks.CallbackList:
        return True
    return any(
        inspect.getattr_static(callback, name, None) not in [getattr(kind, name) for kind in _PASSIVE]
        for callback in loop.callbacks.callbacks
        for name in _HOOKS[loop.kind]
    )
