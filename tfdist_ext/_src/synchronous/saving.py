"""Makes the saving functions of Keras and TensorFlow safe for workers that share storage."""

from __future__ import annotations

import contextlib
import contextvars
import functools
import inspect
import os
import tempfile
from collections.abc import Callable
from typing import Any

import keras
import tensorflow as tf
from absl import logging

from tfdist_ext._src.base import compat
from tfdist_ext._src.step.keras.hooks import hooks_of_model
from tfdist_ext._src.synchronous import (
    callback_writers,
    process_groups,
    residuals,
    sharded_variable,
    staged_files,
)

_Function = Callable[..., Any]
# These write some of their files without Keras.
_HUB_SAVERS = ("save_to_preset", "export_to_transformers")
_is_staging = contextvars.ContextVar("is_staging", default=False)


def install() -> None:
    """Replaces the functions through which every public way of saving a model goes."""
    compat.replace(compat.keras_saving, "save_model", _staging_for_training)
    compat.replace(compat.keras_saving, "save_weights_only", _staging_for_training)
    compat.replace(compat.keras_h5_saving, "save_model_to_hdf5", _staging_for_training)
    compat.replace(compat.saved_model_saving, "save_and_return_nodes", _staging)
    compat.replace(compat.keras_saving.H5IOStore, "__init__", _opening_staged)
    compat.replace(compat.keras_saving.H5IOStore, "close", _publishing)
    compat.replace(compat.keras_saving, "get_attr_skipset", _outside_of_scopes)
    stage_hub_savers()
    compat.replace(keras.callbacks.RemoteMonitor, "on_epoch_end", callback_writers.unless_muted)
    compat.wrap_backup_writers(callback_writers.on_chief_only)
    compat.replace(keras.Model, "export", _staging_other_formats)
    compat.replace(compat.keras_files, "makedirs", _allowing_existing)


def _staging(original: _Function, is_for_training: bool = False) -> _Function:
    """Wraps a function whose second parameter is the path that it writes."""
    signature = inspect.signature(original)
    parameter = list(signature.parameters)[1]

    def save(*args: Any, **kwargs: Any) -> Any:
        if not process_groups.has_joined_a_group():
            return original(*args, **kwargs)
        call = signature.bind(*args, **kwargs)
        path = call.arguments[parameter]
        saved = next(iter(call.arguments.values()))
        if is_for_training:
            residuals.check_saved(saved, path)
        if not _needs_staging(path):
            return original(*args, **kwargs)
        is_unrelated = isinstance(saved, keras.Model) and hooks_of_model(saved) is None
        # An existing file may be the leader's, and the weights of any model may have been copied from a trained one.
        if (not is_unrelated or tf.io.gfile.exists(os.fspath(path))) and _is_catching_up(path):
            return None
        # A worker that loads an export while another replaces it reads files of both, so they must agree.
        compat.sort_exported_variables(saved)
        with staged_files.staged(os.fspath(path)) as private:
            call.arguments[parameter] = private
            token = _is_staging.set(True)
            try:
                return original(*call.args, **call.kwargs)
            finally:
                _is_staging.reset(token)

    return save


_staging_for_training = functools.partial(_staging, is_for_training=True)


def _outside_of_scopes(original: _Function) -> _Function:
    """Keras creates an optimizer to list its attributes. In a scope, that would need all workers."""

    def call(obj_type: str) -> Any:
        with compat.outside_of_scopes():
            return original(obj_type)

    return call


def _needs_staging(path: object) -> bool:
    return isinstance(path, (str, os.PathLike)) and not str(path).startswith("hf://")


def _is_catching_up(path: object) -> bool:
    if is_skipping := any(job.is_skipping for job in process_groups.elastic_jobs):
        logging.info("Not saving %s, because this worker is catching up and lacks the weights.", path)
    return is_skipping


def _opening_staged(original: _Function) -> _Function:
    """Stages an HDF5 file that code outside of Keras' saving functions opens, such as `save_lora_weights`."""

    def initialize(self: Any, path_or_io: Any, archive: Any = None, mode: str = "r") -> None:
        is_direct = mode == "w" and archive is None and not _is_staging.get()
        with contextlib.ExitStack() as stack:
            if is_direct and process_groups.has_joined_a_group() and _needs_staging(path_or_io):
                if _is_catching_up(path_or_io):
                    path_or_io = os.path.join(stack.enter_context(tempfile.TemporaryDirectory()), "unused.h5")
                else:
                    path_or_io = stack.enter_context(staged_files.staged(os.fspath(path_or_io)))
            original(self, path_or_io, archive, mode)
            self.tfdist_staging = stack.pop_all()

    return initialize


def _publishing(original: _Function) -> _Function:
    def close(self: Any) -> None:
        # A store that was opened before `install` has no staging.
        with vars(self).pop("tfdist_staging", contextlib.nullcontext()):
            original(self)

    return close


def stage_hub_savers(cls: type[object] = keras.Layer) -> None:
    """Stages the savers of the KerasHub classes that have been imported so far."""
    for name in _HUB_SAVERS if cls.__module__.startswith("keras_hub.") else ():
        if name in vars(cls) and inspect.unwrap(vars(cls)[name]) is vars(cls)[name]:
            setattr(cls, name, functools.wraps(vars(cls)[name])(_staging(vars(cls)[name])))
    for subclass in cls.__subclasses__():
        stage_hub_savers(subclass)


def _staging_other_formats(original: _Function) -> _Function:
    staging = _staging(original)

    def export(
        self: keras.Model, filepath: Any, format: str = "tf_saved_model", *args: Any, **kwargs: Any
    ) -> Any:
        # `tf.saved_model.save` stages by itself, and Keras then prints the final path.
        with sharded_variable.gathered(self):
            return (original if format == "tf_saved_model" else staging)(
                self, filepath, format, *args, **kwargs
            )

    return export


def _allowing_existing(original: _Function) -> _Function:
    def makedirs(path: str) -> None:
        try:
            original(path)
        except FileExistsError:
            if not (process_groups.has_joined_a_group() and os.path.isdir(path)):
                raise

    return makedirs
