"""How do Keras' loops read data and call callbacks, and where can others take part?"""

from __future__ import annotations

import contextlib
import random
import threading
from collections.abc import Callable, Iterator, Mapping

import keras
import tensorflow as tf
from keras.src.backend.tensorflow import trainer as keras_trainer
from keras.src.trainers.data_adapters import array_data_adapter, array_slicing, py_dataset_adapter
from keras.src.utils import python_utils as keras_python_utils
from tensorflow.python.autograph.impl import api as autograph

from tfdist_ext._src.base import errors
from tfdist_ext._src.base.compat import patches
from tfdist_ext._src.base.compat.dataset_copies import ordered_stage
from tfdist_ext._src.base.compat.datasets import dataset_type_name, reader_inputs
from tfdist_ext._src.base.compat.functions import dispatching_once
from tfdist_ext._src.base.compat.keras_optimizers import replaced
from tfdist_ext._src.base.compat.strategies import global_seed
from tfdist_ext._src.base.compat.versions import KERAS_LOGS_OUTPUTS_BY_ROWS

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

    patches.assign(py_dataset_adapter, "random", _Random())
    patches.replace(KerasArrayDataAdapter, "get_tf_dataset", agreeing)


@contextlib.contextmanager
def _shuffling_by(draw) -> Iterator[None]:
    """Has Keras, while it makes a dataset, take the order of rows from seeds that `draw` gives when they are read."""
    stock, thread = tf.random.shuffle, threading.get_ident()

    def agreed_shuffle(value, seed=None, name=None):
        if threading.get_ident() != thread:
            return stock(value, seed, name)
        seeds = tf.numpy_function(draw, [], tf.int64)
        seeds.set_shape([2])
        return tf.random.experimental.stateless_shuffle(value, seeds)

    tf.random.shuffle = agreed_shuffle
    try:
        yield
    finally:
        tf.random.shuffle = stock


def reshuffle_arrays(adapter: array_data_adapter.ArrayDataAdapter, seed: int) -> None:
    """Gives each pass over the datasets of a shuffling adapter its own order, which a new process can replay."""
    if not adapter._shuffle or adapter._shuffle == "batch":
        return
    original, count = adapter.get_tf_dataset, adapter._num_samples

    @autograph.do_not_convert
    def permutation(number: tf.Tensor) -> tf.Tensor:
        return tf.random.experimental.stateless_shuffle(tf.range(count, dtype=tf.int64), [number, 0])

    def with_order(stage: tf.data.Dataset) -> tf.data.Dataset:
        inputs = reader_inputs(stage)
        if [dataset_type_name(one) for one in inputs] == ["_RangeDataset"]:
            return tf.data.Dataset.random(seed, rerandomize_each_iteration=True).take(1).map(permutation)
        changed = list(map(with_order, inputs))
        return stage if changed == inputs else ordered_stage(stage, changed)

    def get_tf_dataset() -> tf.data.Dataset:
        with replaced(adapter, _shuffle=False):
            unshuffled = original()
        if (dataset := with_order(unshuffled)) is unshuffled:
            raise errors.UnsupportedReleaseError(f"Keras {keras.__version__} reads arrays in an unknown way.")
        return dataset

    adapter.get_tf_dataset = get_tf_dataset


def arrays_of(adapter: array_data_adapter.ArrayDataAdapter) -> object:
    """Returns the arrays of Keras' adapter, with the structure and dtypes of the batches of its dataset."""
    arrays = array_slicing.convert_to_sliceable(adapter._inputs, target_backend="tensorflow")
    return keras.tree.lists_to_tuples(arrays)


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

    drawing = dispatching_once(tf.function(draw_and_run, reduce_retracing=True))

    def function(iterator):
        if not isinstance(iterator, (tf.data.Iterator, tf.distribute.DistributedIterator)):
            return several(iterator)
        outputs, values = drawing(iterator)
        note(values)
        return outputs

    return function


def traces_static_batches(model: keras.Model) -> bool:
    """Returns whether one device traces steps for the size of the first batch, whatever the spec of the dataset."""
    return KERAS_LOGS_OUTPUTS_BY_ROWS and model.steps_per_execution == 1  # Both came with Keras 3.16.


def without_optionals(model, function) -> Callable:
    """Returns a function of a batch that gets None where Keras has put an empty optional into the dataset."""
    return model._autoconvert_optionals(function)


def is_validation(evaluate_kwargs: Mapping[str, object]) -> bool:
    """Returns whether a call of `evaluate` is the one that `fit` makes after an epoch."""
    return bool(evaluate_kwargs.get("_use_cached_eval_dataset"))


def set_first_epoch(model, epoch: int) -> None:
    """Tells a `fit` that has begun, from `on_train_begin`, at which epoch to start; 0 leaves it to the user."""
    model._initial_epoch = epoch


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


def build_by_training(model: keras.Model, specs: object) -> None:
    """Creates the variables that the first step creates in a model without a strategy, as far as that succeeds.

    A model with `run_eagerly` is trained on zeros, so its variables must be restored afterwards.
    """
    if model._distribute_strategy is not None:
        return  # `fit` has built it.
    specs = keras.tree.map_structure(lambda spec: None if isinstance(spec, tf.OptionalSpec) else spec, specs)
    # If variables are missing afterwards, the restore names them.
    with contextlib.suppress(Exception):
        if not model.run_eagerly:
            tf.function(model.train_step).get_concrete_function(specs)
            return
        zeros = keras.tree.map_structure(
            lambda spec: spec and tf.zeros([size or 2 for size in spec.shape], spec.dtype), specs
        )
        model.train_step(zeros)


def show_metrics_without_steps(model) -> Callable[[], None]:
    """Has `fit` take the logs of an epoch without steps from the metrics, until the function returned is called."""
    original = model._get_metrics_result_or_logs
    model._get_metrics_result_or_logs = lambda logs: original(logs or model.get_metrics_result())

    def undo() -> None:
        model.__dict__.pop("_get_metrics_result_or_logs", None)

    return undo


def model_of_callbacks(callbacks: keras.callbacks.CallbackList) -> keras.Model | None:
    """Returns the model of the first callback in a list, or None if it has none."""
    return getattr(callbacks.callbacks[0], "_model", None) if callbacks.callbacks else None


def wrap_backup_writers(wrap: Callable[[Callable[..., None]], Callable[..., None]]) -> None:
    """Replaces the methods of `BackupAndRestore` that write and delete its directory."""
    for name in ("_save_model", "on_train_end"):
        patches.replace(keras.callbacks.BackupAndRestore, name, wrap)


def without_restoring(callback: keras.callbacks.BackupAndRestore) -> contextlib.AbstractContextManager[None]:
    """Returns a context in which a callback does not read its backup."""
    return replaced(callback, _load_model=_do_nothing)


def _do_nothing() -> None:
    """Unlike a lambda, leaves the callback that holds it picklable."""
