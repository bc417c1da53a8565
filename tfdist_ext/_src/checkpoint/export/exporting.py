"""Exports a model with the weights of a checkpoint, atomically."""

from __future__ import annotations

import contextlib
import functools
import numbers
import os
import pathlib
import tempfile
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

import keras
import tensorflow as tf
from absl import logging

from tfdist_ext._src.base import compat, errors, operating_system
from tfdist_ext._src.base.contracts import savable
from tfdist_ext._src.checkpoint.export import building, keyed_signature
from tfdist_ext._src.checkpoint.export.bundle import BundleWriter
from tfdist_ext._src.checkpoint.export.served_table import TABLE_DTYPES, ServedTable
from tfdist_ext._src.checkpoint.export.weights import SavedWeights
from tfdist_ext._src.checkpoint.format.file_system import LocalFileSystem
from tfdist_ext._src.checkpoint.format.manifest import CheckpointRecord
from tfdist_ext._src.checkpoint.format.saved_state import SavedState
from tfdist_ext._src.checkpoint.selection import Selection
from tfdist_ext._src.checkpoint.stores.model_folders import open_to_read
from tfdist_ext._src.checkpoint.tensors import object_graph, snapshot
from tfdist_ext._src.checkpoint.tensors.server_tensors import HERE
from tfdist_ext._src.checkpoint.workers import participants, save_part


def export_model(
    model: keras.Model | Callable[[], keras.Model],
    directory: str | os.PathLike[str],
    destination: str | os.PathLike[str],
    *,
    table_dtype: str | None = None,
    step: int | None = None,
    input_signature: Sequence[Any] | None = None,
    rename: Mapping[str, str] | None = None,
) -> int | None:
    """Writes a SavedModel with the weights of a checkpoint, without loading its embedding tables.

    Tables are copied one slice at a time. The export has no optimizer state, needs only TensorFlow, and appears at
    `destination` when it is complete. Like that of `model.export`, it has the function `serve` and the signatures
    "serve" and "serving_default". If the model takes a dictionary, the signature "serve_by_key" names its inputs after
    the keys. Weights are matched by name, as in `warm_start`, so the model may be a part of the saved one. Its own
    weights are neither exported nor changed. Vocabularies and bucket boundaries come from the checkpoint too, so the
    layers need no `adapt`.

    Runs on: any one process, without communication. Among the synchronous workers of the model's strategy, only the
    leader writes, and the others return at once.

    Args:
        model: A function without arguments that creates the model, whose tables are then never allocated; or a built
            model that no other thread is using.
        directory: The directory or `fsspec` URL of a `TrainingCheckpointManager`, or that of `tfdist-ext train
            --checkpoints` if it has one model. It is only read.
        destination: A local or mounted directory that does not exist or is empty.
        table_dtype: How tables are stored: "float32", "float16", "int8" with a float32 scale for each row, or None for
            their own dtype. A table is a floating-point matrix named "embeddings", as in all embedding layers.
        step: The checkpoint to export; None for the newest intact one.
        input_signature: A list with the `tf.TypeSpec`, or a structure of them, for each argument of the model. By
            default that of its `keras.Input` layers.
        rename: See `warm_start`.

    Returns:
        The step of the checkpoint, or None on a worker that does not write.

    Raises:
        TypeError: An argument has the wrong type.
        ValueError: The model is not built or has no signature, or `table_dtype` cannot represent a saved value.
        FloatingPointError: A table or a trainable weight contains NaN.
        FileExistsError: `destination` is not empty.
        CheckpointError: The directory has several models, no such checkpoint or no intact one, or they are deleted too
            fast to be read.
        CheckpointMismatchError: The checkpoint lacks a weight of the model, or has another shape or vocabulary.

    Example:
        >>> import keras, tempfile
        >>> from tfdist_ext.checkpoint import TrainingCheckpointManager, TrainingState
        >>> def network():
        ...     return keras.Sequential([keras.Input((), dtype="int64"), keras.layers.Embedding(50, 4)])
        >>> folder = tempfile.mkdtemp()
        >>> state = TrainingState(network(), allow_missing=["input"])
        >>> checkpoints = TrainingCheckpointManager(state, f"{folder}/checkpoints")
        >>> checkpoints.save(7)
        >>> checkpoints.wait()
        >>> export_model(network, f"{folder}/checkpoints", f"{folder}/served/1", table_dtype="int8")
        7
        >>> served = tf.saved_model.load(f"{folder}/served/1")
        >>> served.serve([3, 5]).shape
        TensorShape([2, 4])
    """
    operating_system.require_posix("`export_model`")
    _check_arguments(model, os.fspath(destination), table_dtype, step, input_signature, rename)
    if not _is_leader(compat.strategy_of(model) or tf.distribute.get_strategy()):
        logging.info("Not exporting to %s, because this worker is not the leader.", destination)
        return None
    target = pathlib.Path(destination).resolve()
    _require_vacant(target)
    with compat.outside_of_scopes():
        if not isinstance(model, keras.Model):
            model = building.build_unallocated(model, input_signature)
        signature, opened = building.signature_of(model, input_signature), open_to_read(directory)
        if not model.weights or not (model.built or all(layer.built for layer in model.layers)):
            raise ValueError(
                f"Model `{model.name}` is not built. Pass a function that creates it, and `input_signature`."
            )
        export = functools.partial(_export, model, signature, table_dtype, rename or {}, target)
        try:
            exported = Selection(participants.Alone(), opened, [True], step).read(
                export, holds=True, copies=target.parent
            )
        except _ExportError as error:
            exported = error.args[0]
    if isinstance(exported, Exception):
        raise exported  # Within the handler, it would become the context of its own context.
    if exported is None:
        raise errors.CheckpointError(
            f"There is no checkpoint in {opened.path} to export. Pass the directory that the training run gave to its "
            "`TrainingCheckpointManager` or to --checkpoints, and select a checkpoint in it with `step`.",
            path=opened.path,
        )
    logging.info("Exported step %d of %s to %s.", exported, opened.path, target)
    return exported


class _ExportError(Exception):
    """Carries an error past the selection, which would take it for damage and export an older checkpoint."""


@contextlib.contextmanager
def _without_fallback() -> Iterator[None]:
    try:
        yield
    except Exception as error:
        raise _ExportError(error) from error


def _export(
    model: keras.Model,
    signature: Sequence[Any],
    table_dtype: str | None,
    rename: Mapping[str, str],
    target: pathlib.Path,
    record: CheckpointRecord,
) -> int:
    paths = SavedState.read(record.path).paths
    with contextlib.ExitStack() as stack:
        with tf.device(HERE):
            weights = SavedWeights(model, os.path.join(record.path, save_part.SHARED), paths, rename)
            tables = [ServedTable(table, saved.num_rows, table_dtype) for table, saved in weights.tables]
            stack.enter_context(weights.lent())
        with _without_fallback():
            in_tables = {id(table) for table, _ in weights.tables}
            for variable in (one for one in model.trainable_weights if id(one) not in in_tables):
                _require_numbers(variable.path, variable.value, record.step)
            target.parent.mkdir(parents=True, exist_ok=True)
            # Servers ignore a directory whose name is not a number.
            staging = tempfile.TemporaryDirectory(prefix=f".{target.name}.", dir=target.parent)
            folder = os.path.join(stack.enter_context(staging), "export")
            keys = _save_without_tables(model, signature, tables, folder)
            columns = [column for table in tables for column in table.columns.values()]
            writer = BundleWriter(folder, sum(one.shape.num_elements() * one.dtype.size for one in columns))
        stack.enter_context(tf.device(HERE))
        for table, own, (_, saved) in zip(tables, keys, weights.tables, strict=True):
            for chunk in saved.chunks():
                with _without_fallback():
                    for row, _ in tf.where(tf.math.is_nan(chunk.rows))[:1].numpy():
                        _require_numbers(table.owner_of(chunk, row)[0], chunk.rows, record.step)
                    for name, values in table.encoded(chunk).items():
                        writer.add(own[name], saved.num_rows, chunk.start, values)
        with _without_fallback():
            writer.finish()
            _publish(folder, target)
    return record.step


def _require_numbers(path: str, value: tf.Tensor, step: int) -> None:
    """Allows infinities, which can be masks."""
    if value.dtype.is_floating and tf.reduce_any(tf.math.is_nan(value)):
        raise FloatingPointError(
            f"Step {step} was not exported, because `{path}` contains NaN: training has diverged. Export an earlier "
            "`step`, or train again with a lower learning rate."
        )


def _save_without_tables(
    model: keras.Model, signature: Sequence[Any], tables: Sequence[ServedTable], folder: str
) -> list[dict[str, str]]:
    """Writes a SavedModel in which the columns of the tables have no values. Returns their keys."""

    def serve(*arguments: Any) -> Any:
        with contextlib.ExitStack() as stack:
            for table in tables:
                stack.enter_context(table.standing_in())
            return model(*arguments)

    root, restored = tf.Module(), set(map(id, model.weights))
    root.serve = tf.function(serve, input_signature=signature, autograph=False)
    traced = root.serve.get_concrete_function()
    if late := [weight.path for weight in model.weights if id(weight) not in restored]:
        raise ValueError(
            f"Model `{model.name}` creates `{late[0]}` only when it is called, so that weight has no saved value. "
            "Build its layer in the model's `build`."
        )
    root.tables = [table.columns for table in tables]
    root.weights, root.resources = list(traced.variables), compat.captured_resources(traced)
    signatures = {"serve": root.serve, "serving_default": root.serve}
    if (by_key := keyed_signature.of(root.serve, signature)) is not None:
        signatures["serve_by_key"] = by_key
    tf.saved_model.save(root, folder, signatures=signatures)
    graph = snapshot.saved_graph(os.path.join(folder, "variables", "variables"))
    nodes = (object_graph.children_at(graph, f"tables/{number}") for number in range(len(tables)))
    return [
        {name: graph.nodes[node].attributes[0].checkpoint_key for name, node in one.items()} for one in nodes
    ]


def _publish(folder: str, target: pathlib.Path) -> None:
    file_system = LocalFileSystem()
    for parent, _, files in os.walk(folder):
        for name in files:
            file_system.fsync_file(os.path.join(parent, name))
        file_system.fsync_folder(parent)
    _require_vacant(target)
    file_system.replace(folder, str(target))
    file_system.fsync_folder(str(target.parent))


def _require_vacant(target: pathlib.Path) -> None:
    if target.exists() and not (target.is_dir() and not any(target.iterdir())):
        raise FileExistsError(
            f"{target} exists, and an export cannot replace it atomically. Export each version to a new directory."
        )


def _is_leader(strategy: tf.distribute.Strategy) -> bool:
    job, group = savable(strategy).elastic_job, savable(strategy).process_group
    return job.is_leader if job is not None else group is None or group.rank == 0


def _check_arguments(
    model: object, destination: str, table_dtype: object, step: object, signature: object, rename: object
) -> None:
    is_model = isinstance(model, keras.Model) or (callable(model) and not isinstance(model, keras.Layer))
    is_rename = isinstance(rename, Mapping) and all(isinstance(x, str) for x in [*rename, *rename.values()])
    for name, value, is_valid, expected in (
        ("model", model, is_model, "a Keras model, or a function that creates one"),
        ("step", step, isinstance(step, numbers.Integral | None), "an integer or None"),
        (
            "input_signature",
            signature,
            isinstance(signature, list | tuple | None),
            "a list of the model's arguments",
        ),
        ("rename", rename, rename is None or is_rename, 'a dictionary of names, such as {"old": "new"}'),
    ):
        if not is_valid:
            raise TypeError(f"Argument `{name}` must be {expected}; received {value!r}.")
    if not (table_dtype is None or (isinstance(table_dtype, str) and table_dtype in TABLE_DTYPES)):
        raise ValueError(
            f"Argument `table_dtype` must be one of {TABLE_DTYPES} or None; received {table_dtype!r}."
        )
    if "://" in destination:
        raise ValueError(
            f"Argument `destination` must be a local or mounted directory; received {destination!r}. An object store "
            "cannot rename it atomically: export to a local directory, and upload `saved_model.pb` last."
        )
