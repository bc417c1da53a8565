"""Makes Keras' loops use other classes for their callback list and their epoch iterator."""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterable, Iterator
from typing import Any

import keras
import tensorflow as tf
from keras.src import callbacks as keras_callbacks
from keras.src.backend.tensorflow import trainer as keras_trainer

from tfdist_ext._src.base.compat import patches

_Wrap = Callable[[keras.callbacks.CallbackList, keras.Model, bool], keras.callbacks.CallbackList]


class _CallbacksModule:
    """Stands in for `keras.src.callbacks` in the module of Keras' loops."""

    def __init__(self, wrap: _Wrap):
        class CallbackList:
            """Has no instances, so that Keras also passes a list that is complete."""

            def __new__(cls, callbacks: Any, **arguments: Any) -> Any:
                if not isinstance(callbacks, keras.callbacks.CallbackList):
                    callbacks = keras.callbacks.CallbackList(callbacks, **arguments)
                return wrap(callbacks, arguments["model"], arguments.get("add_history", False))

        self.CallbackList = CallbackList

    def __getattr__(self, name: str) -> Any:
        return getattr(keras_callbacks, name)


def wrap_callback_lists(wrap: _Wrap) -> None:
    """Makes Keras' loops call `wrap(callbacks, model, is_fit)` in place of their `CallbackList`.

    Passing a list as `callbacks=` would not do: Keras sets up the callbacks between building the model and creating the
    step function, with the number of steps.
    """
    patches.assign(keras_trainer, "callbacks_module", _CallbacksModule(wrap))


class EpochIterator(keras_trainer.TFEpochIterator):
    """Keras' epoch iterator, with public names for its state and for the methods that a subclass overrides."""

    _current_iterator: Any
    _num_batches: int | None

    def __init__(self, distribute_strategy: Any = None, *args: Any, **kwargs: Any):
        keras_trainer.EpochIterator.__init__(self, *args, **kwargs)
        self._distribute_strategy = distribute_strategy
        self._distributed_dataset = self.create_dataset()

    def create_dataset(self) -> Any:
        """Returns the `dataset` for the `data_adapter`."""
        return self.distribute(self.data_adapter.get_tf_dataset())

    def distribute(self, dataset: Any) -> Any:
        """Distributes the adapter's dataset as Keras does."""
        if isinstance(dataset, tf.distribute.DistributedDataset):
            return dataset
        return self._distribute_strategy.experimental_distribute_dataset(dataset)

    def passes(self) -> Iterable[Any]:
        """Returns the object on which `iter` opens a pass over the data."""
        raise NotImplementedError

    def executions(self) -> Iterator[tuple[int, int, Any]]:
        """Returns the first step, the last step and the iterator of each execution of the next epoch."""
        raise NotImplementedError

    def _get_iterator(self) -> Iterable[Any]:
        return self.passes()

    def _enumerate_iterator(self) -> Iterator[tuple[int, int, Any]]:
        return self.executions()

    def default_executions(self) -> Iterator[tuple[int, int, Any]]:
        """Returns Keras' own `executions`."""
        return super()._enumerate_iterator()

    def close(self) -> None:
        """Ends an epoch that the loop has left early. Keras leaves that to the garbage collector."""
        if isinstance(self._epoch_iterator, Generator):
            self._epoch_iterator.close()

    @property
    def dataset(self) -> Any:
        """The distributed dataset."""
        return self._distributed_dataset

    @dataset.setter
    def dataset(self, dataset: Any) -> None:
        self._distributed_dataset = dataset

    @property
    def open_pass(self) -> Any:
        """The iterator that the next epoch continues if `steps_per_epoch` is set, or None."""
        return self._current_iterator

    @open_pass.setter
    def open_pass(self, iterator: Any) -> None:
        self._current_iterator = iterator

    @property
    def batches_per_pass(self) -> int | None:
        """The length of the data, if it is known or Keras has counted it."""
        return self._num_batches

    @batches_per_pass.setter
    def batches_per_pass(self, number: int | None) -> None:
        self._num_batches = number

    def set_steps_seen(self, number: int) -> None:
        """Sets the number of steps that Keras counts as taken from the open pass."""
        self._steps_seen = number

    def warn_of_early_end(self) -> None:
        """Warns that the data ended before the epoch."""
        self._interrupted_warning()


def use_epoch_iterator(subclass: type[EpochIterator]) -> None:
    """Makes Keras' loops create a subclass of their epoch iterator."""
    patches.assign(keras_trainer, "TFEpochIterator", subclass)
