"""Explains why a step cannot run on a TPU."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from typing import Any

import keras
import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.base.errors import TPUStepError
from tfdist_ext._src.base.graph_walk import USES_ONLY_SHAPE, VIEWS, reachable
from tfdist_ext._src.step.analysis import source_lines
from tfdist_ext._src.step.keras import analyzed_steps, known_code

WAY_BACK = (
    "To use TensorFlow's step, whose results can differ from one device, pass `match_single_device=False` to "
    "`tfdist_ext.TPUStrategy`, or --no-match-single-device to `tfdist-ext train`."
)
_DYNAMIC = ("Where", "Unique", "UniqueV2", "UniqueWithCounts", "UniqueWithCountsV2", "DynamicPartition")
_KEEP_VALUES = ("Cast", "ExpandDims", "Identity", "Reshape", "Shape", "Snapshot", "Squeeze", "StridedSlice")
_TABLE_UPDATE = re.compile("XlaSparseDenseMatmul.*Grad|SendTPUEmbeddingGradients")
_USE_FLOAT32 = "Use float32, or the `mixed_bfloat16` policy."
_MAX_QUOTED = 600


def unsupported(model: keras.Model, cause: str, remedy: str) -> TPUStepError:
    """Returns the error for a model that a TPU cannot run."""
    return TPUStepError(f"Model `{model.name}` cannot run on a TPU, because {cause}. {remedy}")


def check_layout(strategy: tf.distribute.TPUStrategy) -> None:
    """Raises `ValueError` unless a strategy has one host, and one core for each replica."""
    if (num_hosts := strategy.extended.num_hosts) > 1:
        raise ValueError(
            f"`match_single_device` supports one TPU host, but this system has {num_hosts}. {WAY_BACK}"
        )
    if compat.cores_per_replica(strategy) > 1:
        raise ValueError(f"`match_single_device` needs one core for each replica. {WAY_BACK}")


def check_tables(model: keras.Model, operations: Sequence[tf.Operation] = ()) -> None:
    """Raises if several cores train TPU embeddings, whose update in the backward pass bypasses the optimizer."""
    if model.distribute_strategy.num_replicas_in_sync == 1:
        return
    kinds = tf.tpu.experimental.embedding.TPUEmbedding, tf.tpu.experimental.embedding.TPUEmbeddingV2
    found = [
        f"layer `{layer.name}`"
        for layer in compat.layers_of(model)
        if layer.trainable and any(isinstance(value, kinds) for value in vars(layer).values())
    ]
    found += [_named(op) for op in operations if _TABLE_UPDATE.search(op.type)]
    if found:
        raise unsupported(
            model,
            f"{found[0]} updates tables on SparseCores, which would not get the gradients of one device",
            f'Give each `TableConfig` `placement="default_device"`, or use `keras.layers.Embedding`. {WAY_BACK}',
        )


def _of_host_input(model: keras.Model, spec: tf.TensorSpec) -> TPUStepError:
    if spec.name:
        remedy = "Convert it to a padded, dense tensor in the dataset."
        return unsupported(model, f"its input has a `{spec.name}`", remedy)
    remedy = "Call `TextVectorization` and lookup layers in `dataset.map`, not in the model."
    return unsupported(model, "its input has strings", remedy)


def check_host_input(model: keras.Model, method: str, specs: Any) -> None:
    """Raises unless a step ignores the values of the features that stay on the host; see `Batch`."""
    omitted = [spec for spec in keras.tree.flatten(specs) if spec is not None and spec.dtype == tf.string]
    if not omitted:
        return
    graph = analyzed_steps.graph_of(model.distribute_strategy, model, method, specs, None)
    if graph is None:
        raise _of_host_input(model, max(omitted, key=lambda spec: bool(spec.name)))

    def users(op: tf.Operation) -> list[tf.Operation]:
        return [user for output in op.outputs if output.dtype == tf.string for user in output.consumers()]

    inputs = [op for op in graph.get_operations() if op.type == "Placeholder"]
    inputs = [op for op in inputs if op.outputs[0].dtype == tf.string]
    for spec, source in zip(omitted, inputs, strict=False):
        if any(op.type not in (*VIEWS, *USES_ONLY_SHAPE) for op in reachable(users(source), users)):
            raise _of_host_input(model, spec)


def check_doubles(model: keras.Model, method: str, specs: Any) -> None:
    """Raises if a step has float64 weights, or computes with such input. Otherwise the host can round the input."""
    if doubles := [variable for variable in model.variables if variable.dtype == "float64"]:
        raise unsupported(model, f"`{doubles[0].path}` has the dtype float64", _USE_FLOAT32)
    has_doubles = any(spec is not None and spec.dtype == tf.float64 for spec in keras.tree.flatten(specs))
    if not (has_doubles and known_code.runs_user_code(model, method)):
        return
    graph = analyzed_steps.graph_of(model.distribute_strategy, model, method, specs, None)
    if graph is None:
        raise unsupported(model, "its input has the dtype float64", "Cast it to float32 in the dataset.")

    def users(op: tf.Operation) -> list[tf.Operation]:
        return [user for output in op.outputs if output.dtype == tf.float64 for user in output.consumers()]

    inputs = [op for op in graph.get_operations() if op.type == "Placeholder" and op.outputs[0].shape.rank]
    found = reachable([user for op in inputs for user in users(op)], users)
    for op in sorted(found, key=graph.get_operations().index):
        is_narrowed = op.type != "Cast" or op.outputs[0].dtype.is_floating
        if not (op.type in _KEEP_VALUES and is_narrowed):
            cause = f"{_named(op)} computes with float64 input"
            raise unsupported(
                model, cause, "Move that computation into the dataset, or cast the input there."
            )


def check_shapes(model: keras.Model, method: str, operations: Sequence[tf.Operation]) -> None:
    """Raises if a shape depends on the data. XLA may accept that by padding, and then compute something else."""
    if method == "train_step" and any(
        isinstance(x, keras.layers.RandomCrop) for x in compat.layers_of(model)
    ):
        cause = "`RandomCrop` takes a slice whose shape the compiler does not know"
        raise unsupported(model, cause, f"Call that layer in `dataset.map`. {WAY_BACK}")
    for op in operations:
        if op.type in _DYNAMIC and tf.get_static_value(op.inputs[op.type == "DynamicPartition"]) is None:
            cause = f"the result of {_named(op)} has a shape that depends on the data"
            remedy = "Keep the shape fixed: compute on all elements, and select with `tf.where(mask, x, 0)`."
            raise unsupported(model, cause, f"{remedy} {WAY_BACK}")


def check_variables(model: keras.Model, method: str, specs: Any) -> None:
    """Raises if a step writes directly to a variable that sums its copies, and would count a batch on each core."""
    graph = analyzed_steps.graph_of(model.distribute_strategy, model, method, specs, None)
    for variable in () if graph is None else compat.variables_written_by(graph):
        if variable.synchronization == tf.VariableSynchronization.ON_READ:
            cause = f"its step writes to `{variable.name}`, a `tf.Variable` that is aggregated on read"
            raise unsupported(model, cause, "Use a Keras metric, or `add_weight(trainable=False)`.")


def is_of_compiler(error: tf.errors.OpError) -> bool:
    """Returns whether an error comes from the TPU's compiler, and not from the input."""
    if re.search("Compilation failure|TPU compile|tpu_compile|TPUCompile", error.message):
        return True
    return bool(re.search("(?i)xla|legaliz", error.message)) and "GetNext" not in error.message


def of_compiler(
    model: keras.Model, operations: Sequence[tf.Operation], error: tf.errors.OpError, is_repeated: bool
) -> TPUStepError:
    """Returns the error for a step that has failed to compile.

    Args:
        model: The model.
        operations: Those of the step.
        error: The compiler's error.
        is_repeated: Whether each of several cores computes the whole batch.
    """
    if isinstance(error, tf.errors.ResourceExhaustedError):
        remedy = "Use a smaller batch."
        if is_repeated:
            remedy += (
                " Every core computes this whole batch; if it is a partial one, pass `drop_remainder=True`."
            )
        return unsupported(model, "its step needs more memory than a core has", f"{remedy} {WAY_BACK}")
    text = " ".join(error.message.split())
    start = text.find("Compilation failure")  # A traceback precedes it.
    quoted = text[-_MAX_QUOTED:] if start < 0 else text[start : start + _MAX_QUOTED]
    cause, remedy = next(
        _obstacles(operations, text), ("its step failed to compile", f"The compiler reports: {quoted}")
    )
    return unsupported(model, cause, f"{remedy} {WAY_BACK}")


def _obstacles(operations: Sequence[tf.Operation], message: str) -> Iterator[tuple[str, str]]:
    """Yields causes and remedies, the most certain ones first."""
    rejected = re.findall(r"'(?:tf\.)?(\w+)' (?:op |OpKernel)", message)
    for op in operations:
        if op.type in rejected or op.type.startswith("LookupTable"):
            yield f"{_named(op)} has no TPU kernel", "Remove it, or move it into the dataset or a callback."
    for op in operations:
        if op.type != "Const" and any(tensor.dtype in (tf.float64, tf.complex128) for tensor in op.outputs):
            yield f"{_named(op)} computes in float64", _USE_FLOAT32


def _named(op: tf.Operation) -> str:
    return f"the {op.type} operation {source_lines.place_of(op)}"
