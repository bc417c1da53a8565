"""How do Keras' loops read data and call callbacks, and where can others take part?"""

from __future__ import annotations

import contextlib
import functools
import random
from collections.abc import Callable, Iterator, Mapping

import keras
import tensorflow as tf
from keras.src.backend.tensorflow import trainer as keras_trainer
from keras.src.trainers.data_adapters import array_data_adapter, py_dataset_adapter
from keras.src.utils import python_utils as keras_python_utils
from tensorflow.python.autograph.impl import api as autograph

from tfdist_ext.compat import patches
from tfdist_ext.compat.datasets import dataset_nodes
from tfdist_ext.compat.strategies import global_seed
from tfdist_ext.contracts import batch_spec_of, position_of

KerasEpochIterator = keras_trainer.TFEpochIterator
KerasArrayDataAdapter = array_data_adapter.ArrayDataAdapter


def replace_keras_shuffles(shuffle_list, permutation_seed) -> None:
    """Lets `shuffle_list` and `permutation_seed` decide the order of PyDataset and NumPy input.

    Args:
        shuffle_list: Function of a list and of `random.shuffle`, in place of `random.shuffle(list)`.
        permutation_seed: Returns None to leave Keras alone, or a host function that draws two int64 seeds.
    """

    class _Random:
        """Stands in for the module `random` in Keras' PyDataset adapter."""

        def __getattr__(self, name):
            return getattr(random, name)

        def shuffle(self, values):
            shuffle_list(values, random.shuffle)

    def agreeing(original):
        def get_tf_dataset(self):
            draw = permutation_seed()
            if draw is None or not self._shuffle or global_seed() is not None:
                return original(self)
            with _shuffling_by(draw):
                return original(self)

        return get_tf_dataset

    patches.check(py_dataset_adapter, "random")
    py_dataset_adapter.random = _Random()
    patches.replace(KerasArrayDataAdapter, "get_tf_dataset", agreeing)


@contextlib.contextmanager
def _shuffling_by(draw) -> Iterator[None]:
    """Has Keras, while it makes a dataset, take the order of rows from seeds that `draw` gives when they are read."""
    stock = tf.random.shuffle

    def agreed_shuffle(value, seed=None, name=None):
        seeds = tf.numpy_function(draw, [], tf.int64)
        seeds.set_shape([2])
        return tf.random.experimental.stateless_shuffle(value, seeds)

    tf.random.shuffle = agreed_shuffle
    try:
        yield
    finally:
        tf.random.shuffle = stock


def is_default_callback(method) -> bool:
    """Returns True for a method of a Keras callback that nobody has overridden."""
    return keras_python_utils.is_default(method)


def function_of_steps(model, step, fetched=lambda: [], note=lambda values: None) -> Callable:
    """Returns what Keras' loops call with an iterator: it runs `step` under the model's strategy on what comes next.

    Where each call runs one step, `fetched` is asked for further tensors after the step is traced, and `note` is given
    their values after each call.

    From Keras 3.16 on a step that is executed alone gets its batch as values. Each number of rows would be a trace,
    and a worker with other rows would trace when the others do not. Here it draws the batch itself, in every release.
    """
    several = model._make_function(step)
    if model.run_eagerly or model.steps_per_execution > 1:
        return several

    @autograph.do_not_convert
    def run(data):
        outputs = model.distribute_strategy.run(step, args=(data,))
        outputs = keras_trainer.reduce_per_replica(outputs, model.distribute_strategy, reduction="auto")
        return outputs, fetched()

    run_one = model._autoconvert_optionals(
        tf.function(run, reduce_retracing=True, jit_compile=model.jit_compile)
    )

    @autograph.do_not_convert
    def draw_and_run(iterator):
        return run_one(iterator.get_next())

    drawing = tf.function(draw_and_run, reduce_retracing=True)

    def function(iterator):
        if not isinstance(iterator, (tf.data.Iterator, tf.distribute.DistributedIterator)):
            return several(iterator)
        outputs, values = drawing(iterator)
        note(values)
        return outputs

    return function


class Epochs:
    """What Keras' iterator over the epochs of a loop keeps.

    Args:
        iterator: Keras' `TFEpochIterator`.
    """

    def __init__(self, iterator):
        self.keras = iterator

    @property
    def dataset(self):
        """The dataset that each epoch reads, distributed; None before it is."""
        return getattr(self.keras, "_distributed_dataset", None)

    @property
    def may_save_iterator(self) -> bool:
        """Whether checkpoints were asked to contain the state of the dataset's iterator."""
        position = getattr(self.keras, "_tfdist_position", None)
        return position is not None and position._requested_how == "iterator"

    @property
    def steps_per_epoch(self) -> int | None:
        """Steps of an epoch, as the user gave them."""
        return self.keras.steps_per_epoch

    @property
    def open_pass(self):
        """The iterator of the pass that an epoch of `steps_per_epoch` steps goes on with, or None."""
        return self.keras._current_iterator

    @open_pass.setter
    def open_pass(self, iterator):
        self.keras._current_iterator = iterator

    @property
    def num_batches(self) -> int | None:
        """Batches of a pass, once Keras has counted them."""
        return self.keras._num_batches

    @num_batches.setter
    def num_batches(self, number):
        self.keras._num_batches = number

    @property
    def first_step(self) -> int:
        """Step at which the epoch begins: not 0 only where a checkpoint was saved in its midst."""
        return getattr(self.keras, "tfdist_first_step", 0)

    @first_step.setter
    def first_step(self, step: int):
        self.keras.tfdist_first_step = step

    def note_steps(self, number: int) -> None:
        """Has Keras believe that so many steps of the open pass were taken before this epoch."""
        self.keras._steps_seen = number

    def new_pass(self):
        """Opens a pass over the data."""
        return iter(self.keras._get_iterator())

    def warn_of_early_end(self) -> None:
        """Says that the data ended before the epoch."""
        self.keras._interrupted_warning()


def without_optionals(model, function) -> Callable:
    """Returns a function of a batch that gets None where Keras has put an empty optional into the dataset."""
    return model._autoconvert_optionals(function)


def specs_of_batches(iterator):
    """Returns the structure of specs of a batch that Keras' iterator over epochs reads."""
    return batch_spec_of(iterator._distributed_dataset)


def is_validation(evaluate_kwargs: Mapping[str, object]) -> bool:
    """Returns whether a call of `evaluate` is the one that `fit` makes after an epoch."""
    return bool(evaluate_kwargs.get("_use_cached_eval_dataset"))


def set_first_epoch(model, epoch: int) -> None:
    """Tells a `fit` that has begun, from `on_train_begin`, at which epoch to start; 0 leaves it to the user."""
    model._initial_epoch = epoch


def call_around_callbacks(event: str, *, before: str | None = None, after: str) -> None:
    """Has Keras call two methods of callbacks, where they have them, with `(all callbacks, *arguments)`.

    Args:
        event: A method of `CallbackList`.
        before: Called before any callback has had its `event`.
        after: Called once every callback has had it.
    """

    def call(self, method, args):
        for callback in self.callbacks:
            if hasattr(callback, method):
                getattr(callback, method)(list(self.callbacks), *args)

    def calling_all(original):
        def call_all(self, *args, **kwargs):
            if before is not None:
                call(self, before, args)
            original(self, *args, **kwargs)
            call(self, after, args)

        return call_all

    patches.replace(keras.callbacks.CallbackList, event, calling_all, outermost=True)


def surround_train_end(method: str) -> None:
    """Has Keras call a method of callbacks, where they have it, with `(on_train_end of all callbacks, logs)`."""

    def surrounding(original):
        def on_train_end(self, logs=None):
            call = functools.partial(original, self)
            for callback in self.callbacks:
                if hasattr(callback, method):
                    call = functools.partial(getattr(callback, method), call)
            call(logs)

        return on_train_end

    patches.replace(keras.callbacks.CallbackList, "on_train_end", surrounding, outermost=True)


def changes_at_train_end(model, callbacks) -> bool:
    """Returns whether an optimizer or a callback can change the model between the last epoch and the end of `fit`."""
    optimizer = model.optimizer
    finalize = getattr(type(optimizer), "finalize_variable_values", None)
    if getattr(optimizer, "use_ema", False) or finalize is not patches.BaseOptimizer.finalize_variable_values:
        return True
    return any(
        callback.restore_best_weights
        if type(callback) is keras.callbacks.EarlyStopping
        else getattr(callback.on_train_end, "__func__", None) is not keras.callbacks.Callback.on_train_end
        for callback in callbacks
        if type(callback) not in (keras.callbacks.CSVLogger, keras.callbacks.TensorBoard)
    )


def show_metrics_without_steps(model) -> Callable[[], None]:
    """Has `fit` take the logs of an epoch without steps from the metrics, until the function returned is called."""
    original = model._get_metrics_result_or_logs
    model._get_metrics_result_or_logs = lambda logs: original(logs or model.get_metrics_result())

    def undo() -> None:
        model.__dict__.pop("_get_metrics_result_or_logs", None)

    return undo


def _upstream_position(data):
    """Returns the input position of `data`, or of a dataset that it transforms, or None."""
    nodes = dataset_nodes(data) if isinstance(data, tf.data.Dataset) else [data]
    return next(filter(None, map(position_of, nodes)), None)


def watch_epochs(opener, reading_of) -> None:
    """Lets checkpoints know what Keras' loops read.

    Args:
        opener: Function of Keras' iterator over epochs and of the position of its dataset (the attribute
            `position` of what `fit` was given); returns what Keras calls `iter` on.
        reading_of: Function of the position that returns who enumerates the steps, or None.
    """

    def initializing(original):
        def initialize(self, *args, **kwargs):
            self._tfdist_position = _upstream_position(kwargs.get("x"))
            if self._tfdist_position is not None:
                kwargs["x"] = self._tfdist_position.pipeline_for_keras(kwargs["x"])
            original(self, *args, **kwargs)
            if self._tfdist_position is not None:
                self._tfdist_position.distributed_by_keras = self._distributed_dataset

        return initialize

    def iterating(original):
        def iterate(self):
            position = self._tfdist_position
            reading = None if position is None else reading_of(position)
            if reading is None:
                return original(self)
            self._epoch_iterator = reading.enumerate(self, lambda epochs: epochs._enumerate_iterator())
            return self

        return iterate

    def opening(original):
        def get_iterator(self):
            position = self._tfdist_position
            return original(self) if position is None else opener(self, position)

        return get_iterator

    patches.replace(KerasEpochIterator, "__init__", initializing)
    patches.replace(KerasEpochIterator, "__iter__", iterating)
    patches.replace(KerasEpochIterator, "_get_iterator", opening)
