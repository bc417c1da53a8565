"""Matches a model with a checkpoint for an export, and lends it the saved values other than those of tables."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator, Mapping

import keras
import tensorflow as tf
from absl import logging

from tfdist_ext._src.base import compat, errors
from tfdist_ext._src.checkpoint.export.saved_tables import SavedDynamicTable, SavedStack, SavedTable
from tfdist_ext._src.checkpoint.tensors import adapters, contents, names, saved_vocabularies, table_reading
from tfdist_ext._src.checkpoint.tensors.snapshot import VariableList
from tfdist_ext._src.checkpoint.warm import renaming
from tfdist_ext._src.checkpoint.warm.loading import variables_of
from tfdist_ext._src.checkpoint.warm.plan import Plan
from tfdist_ext._src.sharding.dynamic.table import table_of, tables_among


class SavedWeights:
    """The saved value of each weight of a model.

    Args:
        model: The model.
        prefix: The bundle of a checkpoint.
        paths: The `VariableList.paths()` that it was saved with.
        rename: See `warm_start`.

    Attributes:
        tables: Each table of the model with its saved rows.

    Raises:
        CheckpointMismatchError: The checkpoint lacks a weight, or has another shape or vocabulary.
    """

    def __init__(self, model: keras.Model, prefix: str, paths: Mapping[str, str], rename: Mapping[str, str]):
        self._model, self._prefix = model, prefix
        variables = variables_of(model)
        objects = variables.objects_by_key()
        saved, here = variables.beside(prefix, paths)
        folder = os.path.dirname(prefix)
        self._adapted = _vocabularies_to_load(variables, folder, paths, rename)
        lookups = [one.name for one in saved_vocabularies.listed(folder, paths)]
        plan = Plan(saved, here, rename, {*lookups, *(one.name for one in variables.vocabulary_layers)})
        plan.add_weights((), {})
        plan.add_adapters(variables.paths())
        candidates = [one.maps[1:] for one in tables_among(model.weights)]
        unneeded = here.parts(variables.keys_of(tf.nest.flatten(candidates)))
        _check_complete(plan, here, set(unneeded), bool(self._adapted))

        reader, maps = table_reading.Reader(prefix, saved.views), {one.rows: one for one in here.maps}

        def saved_table(key: str, width: int) -> SavedTable:
            keys = maps[key].weights if key in maps else [key]
            rows, *of_map = (reader.parts(plan.sources[one], here.views.get(one)) for one in keys)
            if key in plan.merges:
                rows = adapters.merged(rows, plan.merges[key], reader.slices)
            if not of_map:
                return SavedTable(rows)
            if key in here.views and plan.sources[key] not in saved.views:
                raise errors.CheckpointMismatchError(
                    f"`{here.text(key)}` was saved by a `DynamicEmbedding`, whose rows have another order. Export the "
                    "model with that layer, or `warm_start` the collection and export a checkpoint of it."
                )
            return SavedDynamicTable(rows, width, of_map[0], of_map[1][-1].stop)

        self.tables: list[tuple[keras.Variable, SavedTable]] = []
        self._saved, self._merges, self._sources, self._loaded = saved, plan.merges, dict[str, str](), []
        for key in dict.fromkeys(map(here.whole, plan.sources)):
            if _is_table(variable := objects[key]):
                tables = [saved_table(part, variable.shape[1]) for part in here.parts([key])]
                self.tables.append((variable, SavedStack(tables)))
            elif table_of(variable) is None:
                self._sources |= {part: plan.sources[part] for part in here.parts([key])}
                self._loaded.append(variable)

    @contextlib.contextmanager
    def lent(self) -> Iterator[None]:
        """Gives the model local copies with the saved values, and afterwards its own back."""
        others = [one for one in self._loaded if not isinstance(one, keras.Variable)]
        with contextlib.ExitStack() as stack:
            # Saving a distributed metric that a layer updates would wait for the other workers.
            for variable in (*self._loaded, *self._model.metrics_variables):
                if isinstance(variable, keras.Variable):
                    copy = tf.Variable(
                        tf.zeros(variable.shape, variable.dtype), variable.trainable, name=variable.name
                    )
                    stack.enter_context(compat.stored_in(variable, copy))
            for layer in compat.layers_of(self._model):
                if (
                    isinstance(layer, keras.layers.Normalization) and layer.built
                ):  # `assign` sets its constants.
                    stack.enter_context(compat.replaced(layer, mean=layer.mean, variance=layer.variance))
            if others:
                in_place = VariableList(tf.train.Checkpoint(others=others))
                stack.callback(in_place.put_back, in_place.snapshot())
            variables_of(self._model).assign(
                self._prefix, self._sources, merges=self._merges, saved=self._saved
            )
            for one in self._adapted:
                one.load(stack)
            yield


def _is_table(value: object) -> bool:
    return (
        isinstance(value, keras.Variable)
        and (value.name, value.ndim) == ("embeddings", 2)
        and tf.as_dtype(value.dtype).is_floating
    )


def _vocabularies_to_load(
    variables: VariableList, folder: str, paths: Mapping[str, str], rename: Mapping[str, str]
) -> list[saved_vocabularies.Difference]:
    """Compares the vocabularies that both sides have. A model for serving may add preprocessing."""
    saved = saved_vocabularies.listed(folder, paths, lambda name: renaming.renamed(name, rename))
    found = saved_vocabularies.differences(list(variables.layers.values()), saved)
    for one in found:
        if one.is_recorded and (one.saved is None or compat.has_given_state(one.layer)):
            raise errors.CheckpointMismatchError(
                f"The vocabulary of `{one.source.name}` differs from the one in the checkpoint, so its IDs would "
                "select other rows. Build the layer as in training, or give it a new name if it is another layer."
                + " A layer without a vocabulary or boundaries gets the saved ones."
                * bool(one.saved)
            )
    if adapted := saved_vocabularies.unverified(found, saved):
        raise errors.CheckpointMismatchError(
            f"The checkpoint has no vocabulary or boundaries for {saved_vocabularies.listing(adapted)}, and those that "
            "this process has adapted may give other IDs than in training. Pass those of training as `vocabulary` or "
            "`bin_boundaries`. If the checkpoint has the layer under another name, pass `rename`."
        )
    return [one for one in found if one.saved]


def _check_complete(
    plan: Plan, here: contents.Contents, unneeded: set[str], lacks_vocabularies: bool
) -> None:
    report = plan.report(0)
    ignored = set(map(here.text, unneeded))
    problems = [f"{name} ({why})" for name, why in report.initialized.items() if name not in ignored]
    dynamic = set(map(here.text, here.resizable))
    problems += [
        f"{name} ({old} rows in the checkpoint, {new} in the model)"
        for name, (old, new) in report.resized.items()
        if name not in dynamic
    ]
    if problems:
        raise errors.CheckpointMismatchError(
            f"These weights cannot be exported from the checkpoint: {names.listing(problems)}. Build the layers as in "
            "training, with the same names, or pass `rename={name in the checkpoint: name in the model}`."
            + " If a size depends on a vocabulary, get that from `read_vocabularies`." * lacks_vocabularies
            + "".join(f" {text}" for text in report.warnings)
        )
    # In an unchanged model, matching unnamed layers in order is what a restore does.
    if report.unused:
        for text in report.warnings:
            logging.warning("%s", text)
