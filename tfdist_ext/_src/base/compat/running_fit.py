"""Exposes the inputs of a running `fit`, which Keras keeps in local variables and does not pass to callbacks."""

from __future__ import annotations

import functools
import inspect
import traceback
from collections.abc import Callable
from typing import Any

import keras
import tensorflow as tf
from keras.src.backend.tensorflow import trainer as keras_trainer


class RunningFit:
    """The inputs of one call of Keras' `fit`.

    Attributes:
        epochs: The epoch iterator of the training data.
        validation_data: The `x` of the validation data, or None.
    """

    def __init__(self, variables: dict[str, Any]) -> None:
        self.epochs = variables["epoch_iterator"]
        self._num_epochs = variables["epochs"]
        self.validation_data = variables.get("val_x")
        self._model: keras.Model = variables["self"]
        self._arguments = {
            "y": variables.get("val_y"),
            "sample_weight": variables.get("val_sample_weight"),
            "batch_size": variables["validation_batch_size"] or variables["batch_size"],
            "steps_per_epoch": variables["validation_steps"],
        }

    @classmethod
    def current(cls) -> RunningFit | None:
        """Returns this thread's innermost Keras loop, if it is a `fit` that has set up its training data."""
        frame = inspect.currentframe()
        while frame is not None:
            name = frame.f_code.co_name
            if frame.f_globals is vars(keras_trainer) and name in ("fit", "evaluate", "predict"):
                return cls(frame.f_locals) if name == "fit" and "epoch_iterator" in frame.f_locals else None
            frame = frame.f_back
        return None

    def is_running(self) -> bool:
        """Returns whether the call is on this thread's stack."""
        return any(
            frame.f_globals is vars(keras_trainer) and frame.f_locals.get("epoch_iterator") is self.epochs
            for frame, _ in traceback.walk_stack(inspect.currentframe())
        )

    @property
    def validation_epochs(self) -> Any:
        """The epoch iterator of the validation data, or None before the first validation."""
        return getattr(self._model, "_eval_epoch_iterator", None)

    def callback_params(self) -> dict[str, int | None]:
        """Returns the numbers of epochs and steps, which Keras does not give to a `CallbackList` of the caller."""
        return {"epochs": self._num_epochs, "steps": self.epochs.num_batches}

    def set_up_validation(self) -> None:
        """Creates the epoch iterator of the validation data, as Keras does before the first validation."""
        self._model._eval_epoch_iterator = keras_trainer.TFEpochIterator(
            x=self.validation_data,
            distribute_strategy=self._model.distribute_strategy,
            steps_per_execution=self._model.steps_per_execution,
            shuffle=False,
            **self._arguments,
        )


def forget_validation(model: Any) -> None:
    """Drops the input and the traced step of validation, which a `fit` that raised has left."""
    model._eval_epoch_iterator = model.test_function = None


def remaining_hooks(error: BaseException, name: str) -> list[Callable[[], None]] | None:
    """Returns the calls of a hook that a `CallbackList` omitted because a callback raised; None if they are unknown."""
    calls: list[Callable[[], None]] | None = None
    for frame, _ in traceback.walk_tb(error.__traceback__):
        if frame.f_globals is vars(keras_trainer):  # The callback runs a loop of its own.
            break
        if frame.f_globals.get("__name__") != keras.callbacks.CallbackList.__module__:
            continue
        if frame.f_code.co_name.lstrip("_") != name:  # An asynchronous hook has raised earlier.
            return None
        # Since Python 3.13, `f_locals` is a proxy whose keys are not a set.
        if "callback" in (values := dict(frame.f_locals)):
            members = values["self"].callbacks
            keywords = {"logs": values["logs"]} if "batch" in values else {}
            arguments = [values[key] for key in ("epoch", "batch", "logs") if key in values.keys() - keywords]
            later = members[members.index(values["callback"]) + 1 :]
            calls = [
                *(functools.partial(getattr(one, name), *arguments, **keywords) for one in later),
                *(calls or ()),
            ]
    return calls


def undistributed(dataset: Any) -> Any:
    """Returns the dataset that one of TensorFlow's own strategies has distributed; any other argument is returned."""
    original = getattr(dataset, "_original_dataset", None)
    return original if isinstance(original, tf.data.Dataset) else dataset
