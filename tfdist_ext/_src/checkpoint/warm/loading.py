"""Loads the matching parts of a checkpoint into a changed model, on all workers."""

from __future__ import annotations

import contextlib
import numbers
import os
from collections.abc import Mapping, Sequence

import keras
import tensorflow as tf
from absl import logging

from tfdist_ext._src.base import compat, errors
from tfdist_ext._src.checkpoint.format.directory import Directory
from tfdist_ext._src.checkpoint.format.manifest import CheckpointRecord
from tfdist_ext._src.checkpoint.format.saved_state import SavedState
from tfdist_ext._src.checkpoint.selection import Selection
from tfdist_ext._src.checkpoint.state.held_variables import held_variables
from tfdist_ext._src.checkpoint.stock import files
from tfdist_ext._src.checkpoint.stores import model_folders
from tfdist_ext._src.checkpoint.stores.opening import open_directory
from tfdist_ext._src.checkpoint.tensors import saved_vocabularies, vocabularies
from tfdist_ext._src.checkpoint.tensors.snapshot import VariableList
from tfdist_ext._src.checkpoint.warm import changed_ids, renaming, stock_names
from tfdist_ext._src.checkpoint.warm.plan import Plan
from tfdist_ext._src.checkpoint.warm.report import WarmStartReport
from tfdist_ext._src.checkpoint.workers import participants, save_part


def warm_start(
    model: keras.Model,
    directory: str | os.PathLike[str],
    *,
    step: int | None = None,
    rename: Mapping[str, str] | None = None,
    exclude: Sequence[str] = (),
    slots: bool = False,
) -> WarmStartReport:
    """Loads the variables that a changed model shares with a checkpoint, by name.

    A table with more or fewer rows gets the common ones, one slice at a time; a `DynamicEmbedding` gets
    the saved IDs that fit. Floating-point values are cast. A
    variable that is new, or has another shape, keeps its value. Metrics, random state, the input position and the
    learning rate are not loaded. LoRA adapters that the model lacks are merged into their weights. The saved model may
    be nested in the new one, or the reverse. A layer that was not adapted gets its saved vocabulary or boundaries.

    Each table of an `EmbeddingCollection` counts as a layer "<collection>/<table>". It also matches an embedding layer
    with the name of the table, except that a `DynamicEmbedding` cannot load the raw IDs of a collection.

    Runs on: every worker (only the chief with parameter servers), before training and before restoring the new run.

    Args:
        model: A built Keras model.
        directory: The directory or `fsspec` URL of a `TrainingCheckpointManager` or a `tf.train.CheckpointManager`,
            or that of `tfdist-ext train --checkpoints` if it has one model. It is only read.
        step: The checkpoint to load; None for the newest intact one. For a `tf.train.CheckpointManager`, the number in
            its name.
        rename: Maps names in the checkpoint to names in the model: layers, or paths such as "tower/hidden". The
            name "" stands for the whole model.
        exclude: Names or patterns (`"head"`, `"tower/*/bias"`) of the model's layers and variables that keep their
            values.
        slots: Whether to also load the optimizer's slots of the loaded variables, and `optimizer.iterations`. This
            builds the optimizer.

    Returns:
        What was loaded, resized and left initialized. It is also logged.

    Raises:
        TypeError: An argument has the wrong type.
        ValueError: The model is not built, or `slots` is set and it has no optimizer.
        CheckpointError: The directory has no such checkpoint, or no intact one.
        CheckpointMismatchError: Nothing matches, `rename` or `exclude` has an unknown name, or the saved slots are
            those of another kind of optimizer. No variable has changed.

    Example:
        >>> import keras, tempfile
        >>> from tfdist_ext.checkpoint import TrainingCheckpointManager, TrainingState
        >>> def network(rows):
        ...     return keras.Sequential([keras.Input(()), keras.layers.Embedding(rows, 4, name="users")])
        >>> folder = tempfile.mkdtemp()
        >>> checkpoints = TrainingCheckpointManager(TrainingState(network(50), allow_missing=["input"]), folder)
        >>> checkpoints.save(1)
        >>> checkpoints.wait()
        >>> warm_start(network(80), folder).resized
        {'users/embeddings': (50, 80)}
    """
    rename, exclude = {} if rename is None else rename, [exclude] if isinstance(exclude, str) else exclude
    _check_arguments(model, step, rename, exclude, slots)
    strategy = compat.strategy_of(model) or tf.distribute.get_strategy()
    if slots and not model.optimizer.built:
        with strategy.scope():
            model.optimizer.build(model.trainable_variables)
    variables = variables_of(model)
    optimizers = compat.innermost_optimizers(model.optimizer) if slots else []
    report: WarmStartReport | None = None

    def complete(plan: Plan, withheld: Mapping[str, str]) -> None:
        plan.add_weights(exclude, withheld)
        plan.add_adapters(variables.paths())
        if slots:
            keys = set(variables.keys_of(model.optimizer.variables))
            plan.add_slots(keys, any(map(compat.has_schedule, optimizers)))

    def load_stock(bundle: files.Bundle) -> None:
        nonlocal report
        plan = stock_names.plan_for(bundle, model, variables, rename)
        complete(plan, {})
        variables.assign(bundle.prefix, plan.sources, merges=plan.merges)
        report = plan.report(files.number_of(bundle.path))

    def load(record: CheckpointRecord) -> WarmStartReport:
        prefix = os.path.join(record.path, save_part.SHARED)
        paths = SavedState.read(record.path).paths
        lookups = {one.name for one in saved_vocabularies.listed(record.path, paths)}
        lookups |= {one.name for one in variables.vocabulary_layers}
        stored, here = variables.beside(prefix, paths)
        plan = Plan(stored, here, rename, lookups)
        saved = saved_vocabularies.listed(record.path, paths, lambda name: renaming.renamed(name, rename))
        differences = saved_vocabularies.differences(list(variables.layers.values()), saved)
        unadapted = [one for one in differences if one.saved and vocabularies.is_unadapted(one.layer)]
        withheld, warnings = changed_ids.check_vocabularies(
            variables, [one for one in differences if one not in unadapted], saved
        )
        plan.warnings += warnings
        complete(plan, withheld)
        with saved_vocabularies.loading(unadapted, model, strategy):
            variables.assign(prefix, plan.sources, merges=plan.merges, saved=stored)
        return plan.report(record.step)

    workers, opened = participants.of_strategy(strategy), open_directory(directory)
    is_chief = workers.index == 0
    name, *_ = files.together(
        workers, lambda: is_chief and not files.state_of(opened) and model_folders.only_name(opened)
    )
    opened = open_directory(f"{opened.path}/{name}") if name else opened
    servers_read = isinstance(strategy, tf.distribute.ParameterServerStrategy)
    with files.opened(workers, opened, step) as bundle:
        if bundle is not None:
            files.together(workers, lambda: load_stock(bundle))
        else:
            selection = Selection(workers, opened, _who_sees(workers, opened), step)
            report = selection.read(load, holds=not servers_read)
            if is_chief and step is None:
                files.warn_of_ignored(opened)
    if report is None:
        raise errors.CheckpointError(
            f"There is no checkpoint in {opened.path} to warm-start from. Pass the directory that the earlier run "
            "gave to its `TrainingCheckpointManager`, and select a checkpoint in it with `step`.",
            path=opened.path,
        )
    for optimizer in optimizers:
        if num_steps := optimizer.gradient_accumulation_steps:  # The accumulators are empty.
            counter = optimizer.variables[0]
            counter.assign(counter.numpy() // num_steps * num_steps)
    is_complete = not (report.resized or report.initialized or report.unused or report.warnings)
    logging.log(logging.INFO if is_complete else logging.WARNING, "%s", report)
    return report


def _check_arguments(model: object, step: object, rename: object, exclude: object, slots: object) -> None:
    is_rename = isinstance(rename, Mapping) and all(isinstance(x, str) for x in [*rename, *rename.values()])
    is_exclude = isinstance(exclude, list | tuple | set) and all(isinstance(x, str) for x in exclude)
    if not isinstance(model, keras.Model):
        raise TypeError(f"Argument `model` must be a Keras model; received {model!r}.")
    for name, value, is_valid, expected in (
        ("step", step, step is None or isinstance(step, numbers.Integral), "an integer or None"),
        ("rename", rename, is_rename, 'a dictionary of names, such as {"old_table": "new_table"}'),
        ("exclude", exclude, is_exclude, 'a list of names or patterns, such as ["head"]'),
        ("slots", slots, isinstance(slots, bool), "True or False"),
    ):
        if not is_valid:
            raise TypeError(f"Argument `{name}` must be {expected}; received {value!r}.")
    # A model that only a custom step calls is never built itself, and a layer that is never called has no weights.
    if not model.weights or not (model.built or all(layer.built for layer in model.layers)):
        raise ValueError(
            f"Model `{model.name}` is not built, so it has no variables to load. Call it on a batch first."
        )
    if slots and getattr(model, "optimizer", None) is None:
        raise ValueError(
            "Argument `slots=True` requires an optimizer. Call `model.compile` before `warm_start`."
        )


def variables_of(model: keras.Model) -> VariableList:
    """Lists the variables as a `TrainingState` does, but without building the optimizer."""
    children = {
        "model": model,
        "metrics": list(model.metrics_variables),
        "more": list(model.variables),
        "in_containers": compat.variables_in_containers(model),
    }
    tracked = set(map(id, compat.tracked_objects(tf.train.Checkpoint(**children))))
    held = {name: one for name, one in held_variables(model, {}).items() if id(one) not in tracked}
    return VariableList(tf.train.Checkpoint(**children, in_objects=held))


def _who_sees(workers: participants.Participants, directory: Directory) -> list[bool]:
    """Returns whether each worker sees the chief's checkpoints. Unlike `joining.join`, this needs no write access."""
    own: list[str] = []
    if len(workers.task_names) > 1 and "://" not in directory.path:
        with contextlib.suppress(errors.CheckpointError):  # The selection reports the chief's error.
            own = [os.path.basename(record.path) for record in directory.records() if record.problem is None]
    found = workers.gather(own, "checkpoints to start from", stream="join")
    return [index == 0 or (bool(one) and set(found[0]) <= set(one)) for index, one in enumerate(found)]
