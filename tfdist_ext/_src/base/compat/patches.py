"""Which functions of TensorFlow and Keras are replaced, by what they must take, and why?

A replacement lasts for the whole process. Most call the original unless one of our strategies is involved;
docs/installation.md lists the effects on other code. Each is checked against the installed signature when it is made.
`tfdist-ext doctor --patches` prints the table.
"""

from __future__ import annotations

import dataclasses
import functools
import inspect
from collections.abc import Callable
from typing import Any

import keras
import tensorflow as tf
from keras.src.backend.tensorflow import trainer as keras_trainer
from keras.src.distribution import distribution_lib
from keras.src.losses import loss as keras_loss_module
from keras.src.optimizers.base_optimizer import BaseOptimizer
from keras.src.random import seed_generator
from keras.src.trainers.compile_utils import CompileLoss
from keras.src.trainers.data_adapters import py_dataset_adapter
from keras.src.trainers.data_adapters.array_data_adapter import ArrayDataAdapter
from tensorflow.python.checkpoint import functional_saver
from tensorflow.python.data.ops import interleave_op
from tensorflow.python.eager import context as eager_context
from tensorflow.python.eager.polymorphic_function import function_context
from tensorflow.python.framework import auto_control_deps, constant_op, ops, random_seed
from tensorflow.python.framework import function as framework_function
from tensorflow.python.lib.io import file_io
from tensorflow.python.ops import gen_io_ops, gen_math_ops, gen_summary_ops
from tensorflow.python.ops.ragged import ragged_math_ops
from tensorflow.python.saved_model import load as saved_model_loading

from tfdist_ext._src.base import errors
from tfdist_ext._src.base.compat import keras_state, versions

# Keras 3.16 calls it by the shorter name.
TensorFlowTrainer: Any = getattr(keras_trainer, "TensorFlowTrainer", None) or keras_trainer.Trainer
KerasTensorFlowOptimizer: Any = keras.optimizers.Optimizer.__mro__[1]
OTHERS = "..."
"""In `Patch.takes`: any other parameters, which are passed on."""
NO_FUNCTION = "no function"


@dataclasses.dataclass(frozen=True)
class Patch:
    """One function, or another attribute, that is replaced.

    Attributes:
        owner: Class or module.
        name: Name there.
        takes: Names of its parameters, as the replacement expects them; `...` stands for any others.
        because: Why it is replaced.
        uses: For a class or module, the attributes of it that the replacement relies on.
    """

    owner: Any
    name: str
    takes: str
    because: str
    uses: str = ""

    @property
    def path(self) -> str:
        """Dotted name for people."""
        module = None if inspect.ismodule(self.owner) else getattr(self.owner, "__module__", None)
        prefix = f"{module}.{self.owner.__qualname__}" if module else self.owner.__name__
        return f"{prefix}.{self.name}"

    def difference(self) -> str | None:
        """Returns what the installed release has instead, or None where it has what is expected."""
        if missing := [
            one for one in self.uses.split() if not hasattr(getattr(self.owner, self.name, None), one)
        ]:
            return f"lacks {', '.join(missing)}"
        if self.takes == NO_FUNCTION:
            return None  # Instances may make it.
        if not hasattr(self.owner, self.name):
            return "does not exist"
        found = list(inspect.signature(getattr(self.owner, self.name)).parameters)
        return None if _fits(self.takes.split(", "), found) else f"takes ({', '.join(found)})"


def _fits(wanted: list[str], found: list[str]) -> bool:
    if not wanted or not found:
        return wanted == found or wanted == [OTHERS]
    if wanted[0] == OTHERS:
        return _fits(wanted[1:], found) or _fits(wanted, found[1:])
    return wanted[0] == found[0] and _fits(wanted[1:], found[1:])


def _all(owner, names: str, takes: str, because: str) -> tuple[Patch, ...]:
    return tuple(Patch(owner, name, takes, because) for name in names.split())


_ADJUSTED = "A result that a custom step uses nonlinearly is reduced across replicas."
_TRUSTED = "The analysis of a custom step learns that the call treats examples independently."
_SHARDED = "A variable can be sharded across parameter servers."
_LOSS = "Replicas have unequal batch sizes, and summed losses must not be divided by the replica count."
_METRIC = "A metric that takes one value per batch receives one value for the global batch."
_STAGED = "Several workers may save to one path."
_KEPT = f"{_STAGED} Checkpoints keep the files that callbacks save."
_CONFIGURED = (
    "A script under `tfdist-ext train` or `DataParallel` may configure devices after they were set up."
)
_DISTRIBUTED = "Keras ignores a distribution on TensorFlow. Importing this package wraps the entry points."
_DOWNLOADED = "Several tasks may download to one path. In a cluster, importing this package wraps it."
_ADAPTED = "Workers that adapt to the same examples in different orders get the same state."
_ONCE = "A script that several workers run changes its files once."
_PLACED = "The devices of operations are chosen while a function is traced."

TABLE: tuple[Patch, ...] = (
    # --- Keras' loops ---
    *_all(
        TensorFlowTrainer, "make_train_function make_test_function make_predict_function", "self, force",
        "A step is computed by all replicas or workers, and applied once.",
    ),
    Patch(
        TensorFlowTrainer, "_maybe_symbolic_build", "self, iterator, data_batch",
        "Variables are created on the strategy's devices before the first step, without consuming a batch.",
    ),
    Patch(
        TensorFlowTrainer, "fit", "self, x, ..., validation_data, ..., class_weight, ...",
        "Model, scope and dataset must use the same strategy, and errors keep their type.",
    ),
    *_all(
        TensorFlowTrainer, "evaluate predict train_on_batch test_on_batch predict_on_batch", "self, x, ...",
        "Likewise.",
    ),
    Patch(BaseOptimizer, "build", "self, variables", "Slots are sharded, or placed beside a pinned weight."),
    Patch(
        BaseOptimizer, "add_variable_from_reference", "self, reference_variable, name, initializer",
        "A sharded optimizer creates only this worker's part of a slot.",
    ),
    Patch(TensorFlowTrainer, "compile", "self, ...", "Unsupported configurations raise an error here."),
    Patch(
        keras_trainer, "TFEpochIterator", NO_FUNCTION,
        "Strategies decide when an epoch ends, and checkpoints record the input position.",
        uses="_enumerate_iterator _get_iterator _interrupted_warning",
    ),
    Patch(
        keras_trainer, "callbacks_module", NO_FUNCTION,
        "Checkpoints, elastic workers and consistency checks run before and after all callbacks.",
        uses="CallbackList",
    ),
    Patch(keras.callbacks.CallbackList, "on_epoch_end", "self, epoch, logs", "Epochs of custom loops are reported."),
    # --- Saving ---
    *_all(keras.callbacks.BackupAndRestore, "_save_model on_train_end", "self, ...", "Only the chief keeps a backup."),
    *_all(keras_state.keras_saving, "save_model save_weights_only", "model, filepath, ...", _KEPT),
    Patch(keras_state.keras_saving, "load_weights_only", "model, filepath, ...", "A restart rejects a stale file."),
    Patch(keras_state.keras_saving, "get_attr_skipset", "obj_type", "One worker can save alone, also in the scope."),
    Patch(keras_state.keras_h5_saving, "save_model_to_hdf5", "model, filepath, ...", _KEPT),
    *_all(keras_state.keras_saving.H5IOStore, "__init__ close", "self, ...", _STAGED),
    Patch(keras_state.keras_files, "urlretrieve", "url, filename, ...", _DOWNLOADED),
    Patch(keras_state.keras_files, "extract_archive", "file_path, path, archive_format", _DOWNLOADED),
    Patch(keras_state.keras_files, "makedirs", "path", _STAGED),
    Patch(keras.Model, "export", "self, filepath, format, ...", _STAGED),
    Patch(keras_state.saved_model_saving, "save_and_return_nodes", "obj, export_dir, ...", _STAGED),
    Patch(keras.callbacks.RemoteMonitor, "on_epoch_end", "self, epoch, logs", "Only one worker sends the logs."),
    Patch(TensorFlowTrainer, "jit_compile", NO_FUNCTION, "Each replica's forward and backward pass can be compiled."),
    Patch(TensorFlowTrainer, "_resolve_auto_jit_compile", "self", "GPUs and one replica compile as in plain Keras."),
    # --- Data ---
    Patch(py_dataset_adapter, "random", NO_FUNCTION, "All workers read a PyDataset in the same order."),
    Patch(ArrayDataAdapter, "get_tf_dataset", "self", "All workers read arrays in the same order."),
    Patch(
        interleave_op._ParallelInterleaveDataset, "__init__", "self, ..., deterministic, ...",
        "The dataset does not record whether its order is deterministic.",
    ),
    Patch(keras.layers.Normalization, "adapt", "self, data", _ADAPTED),
    *_all(keras.layers.Discretization, "adapt update_state", "self, data, ...", _ADAPTED),
    *_all(keras.layers.Discretization, "reset_state finalize_state", "self", _ADAPTED),
    Patch(keras.utils.FeatureSpace, "adapt", "self, dataset, ...", _ADAPTED),
    # --- Losses, metrics and random numbers ---
    *_all(
        keras_loss_module, "scale_loss_for_distribution unscale_loss_for_distribution", "value", _LOSS
    ),
    Patch(keras_loss_module, "reduce_weighted_values", "values, sample_weight, mask, reduction, dtype", _LOSS),
    Patch(keras.losses.Loss, "__call__", "self, y_true, y_pred, sample_weight", _LOSS),
    Patch(CompileLoss, "call", "self, y_true, y_pred, sample_weight", _LOSS),
    Patch(tf.nn, "compute_average_loss", "per_example_loss, sample_weight, global_batch_size", _LOSS),
    Patch(tf.nn, "scale_regularization_loss", "regularization_loss", _LOSS),
    Patch(
        keras.Layer, "_loss_ids", NO_FUNCTION,
        "Replicas are traced in separate threads, and each has its own losses.",
    ),
    Patch(keras.metrics.MeanMetricWrapper, "update_state", "self, y_true, y_pred, sample_weight", _METRIC),
    *_all(keras.metrics.Mean, "update_state", "self, values, sample_weight", _METRIC),
    *_all(keras.metrics.Sum, "update_state", "self, values, sample_weight", _METRIC),
    Patch(
        keras.metrics.Metric, "add_variable", "self, ...",
        "State that a step creates lazily is created once, outside the step.",
    ),
    Patch(
        keras.random.SeedGenerator, "next", "self, ordered",
        "Replicas of custom loops and asynchronous pushes each have their own random stream.",
    ),
    *_all(
        tf.distribute.ReplicaContext, "all_reduce", "self, reduce_op, value, options",
        "Replicas can have unequal or empty batches.",
    ),
    *_all(tf.distribute.ReplicaContext, "all_gather", "self, value, axis, options", "Likewise."),
    *_all(tf.distribute.ReplicaContext, "merge_call", "self, merge_fn, args, kwargs", "Likewise."),
    # --- Optimizers ---
    *_all(
        BaseOptimizer, "apply", "self, grads, trainable_variables",
        "Gradients are summed over replicas, or sent to parameter servers, and applied once, in subclasses too.",
    ),
    Patch(BaseOptimizer, "scale_loss", "self, loss", _LOSS),
    Patch(keras.optimizers.LossScaleOptimizer, "scale_loss", "self, loss", _LOSS),
    Patch(
        BaseOptimizer, "__init_subclass__", NO_FUNCTION,
        "Custom optimizers are patched when their class is defined.",
    ),
    # --- Variables in shards, tables by rows ---
    Patch(keras.Variable, "handle", NO_FUNCTION, _SHARDED),
    Patch(keras.Variable, "_initialize_with_initializer", "self, initializer", _SHARDED),
    Patch(keras.Variable, "__array__", "self, dtype, ...", _SHARDED),
    Patch(keras.Variable, "_serialize_to_tensors", "self", _SHARDED),
    Patch(keras.Variable, "_restore_from_tensors", "self, restored_tensors", _SHARDED),
    Patch(KerasTensorFlowOptimizer, "_var_key", "self, variable", _SHARDED),
    Patch(
        KerasTensorFlowOptimizer, "_overwrite_model_variables_with_average_value", "self, trainable_variables",
        _SHARDED,
    ),
    Patch(keras.layers.Embedding, "call", "self, inputs", "Only the accessed rows of a large table are transferred."),
    # --- Analysis of custom steps ---
    *_all(gen_math_ops, "_sum mean _max _min", "input, axis, keep_dims, name", _ADJUSTED),
    Patch(tf.GradientTape, "gradient", "self, target, sources, output_gradients, unconnected_gradients", _ADJUSTED),
    Patch(ragged_math_ops, "ragged_reduce_aggregate", "reduce_op, unsorted_segment_op, rt_input, axis, ...", _TRUSTED),
    *_all(tf.nn, "embedding_lookup_sparse safe_embedding_lookup_sparse", "...", _TRUSTED),
    Patch(seed_generator, "global_seed_generator", "...", "Replicas share one generator for calls without a seed."),
    Patch(
        tf.distribute.ReplicaContext, "replica_id_in_sync_group", NO_FUNCTION,
        "A replica without examples computes valid offsets into a gathered batch.",
    ),
    # --- Tasks of a cluster ---
    Patch(
        eager_context.Context, "add_c_function", "self, c_func",
        "Sending a function to an unresponsive task must not block other threads.",
    ),
    Patch(eager_context.Context, "remove_function", "self, name", "Likewise."),
    Patch(constant_op, "convert_to_eager_tensor", "value, ctx, dtype", "Likewise, for constants."),
    Patch(
        framework_function._DefinedFunctionDeleter, "__del__", "self",
        "A function that two models share must stay registered when one of them is deleted.",
    ),
    # --- Functions that run on several tasks ---
    Patch(
        auto_control_deps.AutomaticControlDependencies, "mark_as_return", "self, tensor",
        "Functions on parameter servers do not wait for messages that they do not use.",
    ),
    # --- Scripts that were written for one process ---
    Patch(tf.compat.v1, "reset_default_graph", "...", "The script stays in the scope after `clear_session`."),
    Patch(
        tf.distribute.StrategyExtended, "__init__", "self, container_strategy",
        "A script that creates a strategy leaves the scope of the one that was created for it.",
    ),
    Patch(random_seed, "get_seed", "op_seed", "A generated seed must not change operations that have their own."),
    Patch(tf.data.Dataset, "__iter__", "self", "A generated seed must not repeat the random numbers of a `map`."),
    Patch(tf.GradientTape, "watch", "self, tensor", "The script can inspect gradients of variables in the scope."),
    Patch(
        saved_model_loading._WrapperFunction, "_call_flat", "self, args, captured_inputs",
        "The script can call a SavedModel that it has loaded in the scope.",
    ),
    *_all(
        eager_context.Context, "set_visible_devices set_memory_growth set_logical_device_configuration", "self, ...",
        _CONFIGURED,
    ),
    *_all(eager_context.Context, "intra_op_parallelism_threads inter_op_parallelism_threads", NO_FUNCTION, _CONFIGURED),
    Patch(keras.distribution, "initialize", "job_addresses, num_processes, process_id", _DISTRIBUTED),
    Patch(keras.distribution.DataParallel, "__init__", "self, ...", _DISTRIBUTED),
    Patch(keras.distribution.ModelParallel, "__init__", "self, ...", _DISTRIBUTED),
    *_all(distribution_lib.Distribution, "num_processes data_shard_id", NO_FUNCTION, _DISTRIBUTED),
    Patch(keras.distribution.DataParallel, "num_model_replicas", NO_FUNCTION, _DISTRIBUTED),
    Patch(
        distribution_lib, "global_state", NO_FUNCTION,
        "`set_distribution` enters the scope of a strategy, which divides the input instead of Keras.",
        uses="get_global_attribute set_global_attribute",
    ),
    Patch(
        file_io, "_pywrap_file_io", NO_FUNCTION, _ONCE,
        uses="BufferedInputStream CopyFile CreateDir DeleteFile DeleteRecursively FileExists GetChildren "
        "GetMatchingFiles IsDirectory RecursivelyCreateDir RenameFile Stat WritableFile",
    ),
    *_all(gen_io_ops, "read_file write_file", "filename, ...", _ONCE),
    Patch(tf.io, "write_file", "filename, ...", _ONCE),
    Patch(tf.io.TFRecordWriter, "__init__", "self, path, ...", _ONCE),
    Patch(gen_summary_ops, "create_summary_file_writer", "writer, logdir, ...", _ONCE),
    Patch(functional_saver.MultiDeviceSaver, "save", "self, file_prefix, ...", _ONCE),
    Patch(tf.train.Checkpoint, "read", "self, save_path, ...", _ONCE),
    Patch(tf.data.Dataset, "save", "self, path, ...", _ONCE),
    Patch(tf.data.Dataset, "cache", "self, filename, ...", _ONCE),
    Patch(tf.data.TFRecordDataset, "__init__", "self, filenames, ...", _ONCE),
    Patch(tf.data.TextLineDataset, "__init__", "self, filenames, ...", _ONCE),
    # --- Placement ---
    Patch(function_context, "make_function_context", "scope_type", _PLACED),
    Patch(ops.Graph, "_create_op_helper", "self, op, ...", _PLACED),
    Patch(keras.layers.Layer, "__new__", "cls, ...", "A placement scope also places the variables of its layers."),
)  # fmt: skip
_ENTRIES = {(id(patch.owner), patch.name): patch for patch in TABLE}


def check(owner, name: str) -> None:
    """Makes sure that the installed release has what is about to be replaced.

    Raises:
        KeyError: It is not in the table.
        UnsupportedReleaseError: It takes other arguments here.
    """
    patch = _ENTRIES[id(owner), name]
    difference = patch.difference()
    if difference is not None:
        raise errors.UnsupportedReleaseError(
            f"`{patch.path}` {difference} in {versions.installed()}, and tfdist_ext, which replaces it, was written "
            f"for ({patch.takes}). Install {versions.tested()}."
        )


def replace_property(owner, name: str, make: Callable[[property], property]) -> None:
    """Replaces a property for the whole process; see `replace`."""
    check(owner, name)
    setattr(owner, name, make(getattr(owner, name)))


def assign(owner: object, name: str, value: object) -> None:
    """Replaces a class or another attribute that is no function, for the whole process; see `replace`."""
    check(owner, name)
    setattr(owner, name, value)


_Wrap = Callable[[Any], Any]
# For each replaced function, the original and its wrappers by layer.
_wrappers: dict[tuple[int, str], tuple[Any, dict[int, _Wrap]]] = {}


def replace(owner: object, name: str, make: _Wrap, *, layer: int = 0) -> None:
    """Replaces a function for the whole process.

    Args:
        owner: Class or module.
        name: Name there; both are in the table.
        make: Returns the replacement, given the original. May be called again.
        layer: The place among several replacements of one function; a higher layer encloses a lower one. Workers may
            install them in different orders.

    Raises:
        UnsupportedReleaseError: The installed release has another function there.
        ValueError: The layer is taken.
    """
    check(owner, name)
    function, layers = _wrappers.setdefault((id(owner), name), (getattr(owner, name), {}))
    if layer in layers:
        raise ValueError(f"`{name}` has been replaced at layer {layer} already.")
    layers[layer] = make
    for _, wrap in sorted(layers.items()):
        function = functools.update_wrapper(wrap(function), function)
    setattr(definer(owner, name), name, function)


def definer(owner, name: str):
    """Returns the class that defines a name of `owner`: Keras asks whether a model's class overrides that."""
    return next((kind for kind in getattr(owner, "__mro__", ()) if name in vars(kind)), owner)
