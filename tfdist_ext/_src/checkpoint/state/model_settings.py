"""Describes what determines a model's training apart from its variables, so that a restart can name what changed."""

from __future__ import annotations

import collections
import dataclasses
import functools
import inspect
import numbers
import re
import secrets
import sys
import types
from collections.abc import Iterator, Mapping
from typing import Any

import keras
import numpy as np
import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.checkpoint.format.saved_settings import DIGEST, UNREADABLE, SavedSettings
from tfdist_ext._src.checkpoint.state import python_objects
from tfdist_ext._src.checkpoint.state.pass_order import pipelines_of
from tfdist_ext._src.checkpoint.tensors import names, naming, vocabularies
from tfdist_ext._src.data import object_settings
from tfdist_ext._src.step.inputs import fingerprints

_PARTS = (
    keras.Loss,
    keras.Optimizer,
    keras.Regularizer,
    keras.constraints.Constraint,
    keras.optimizers.schedules.LearningRateSchedule,
)
# These say where or how fast a result is computed, or are restored.
_IGNORED = {"capacity", "num_shards", "shard_over_workers", "supports_jit", "layers", "inputs", "outputs"}
_ADAPTED = re.compile(r"mean|variance|summary|bin_boundaries|.*(vocabulary|idf_weights).*")
# Other methods, such as `get_config`, can be repaired after a crash without affecting training.
_TRAINING_METHODS = ("call", "__call__", "train_step", "compute_loss", "update_step")
_MAX_DEPTH, _MAX_ELEMENTS = 5, 1 << 16
_OF_THIS_PROCESS = DIGEST + secrets.token_hex(8)


class Settings(SavedSettings):
    """A description that is being collected."""

    def add(self, subject: str, value: Any, *, is_model: bool, depth: int = _MAX_DEPTH) -> None:
        """Describes a value, and the objects and functions within it."""
        if not depth or isinstance(value, keras.Layer | keras.Variable | tf.Variable):
            return
        try:
            self._add(subject, value, is_model, depth)
        except Exception:  # It must not prevent a save, and counts as changed in the next process.
            self.other[UNREADABLE + subject] = _OF_THIS_PROCESS

    def _add(self, subject: str, value: Any, is_model: bool, depth: int) -> None:
        add = functools.partial(self.add, is_model=is_model, depth=depth - 1)
        if isinstance(value, np.ndarray) and value.size > _MAX_ELEMENTS:  # It may be memory-mapped.
            value = value.flat[:: 1 + value.size // _MAX_ELEMENTS]
        if isinstance(value, types.FunctionType | tf.types.experimental.PolymorphicFunction):
            value = inspect.unwrap(value)
        (self.model if is_model else self.other)[subject] = object_settings.describe(value)
        if isinstance(value, list | tuple | Mapping):
            for number, item in enumerate(value.values() if isinstance(value, Mapping) else value):
                if callable(item) or isinstance(item, _PARTS):
                    add(f"{subject}[{number}]", item)
        elif isinstance(value, functools.partial):
            add(f"{subject}.arguments", [value.func, *value.args, value.keywords])
        elif inspect.isfunction(value):
            self._add_code(subject, value)
        elif isinstance(value, _PARTS) or (callable(value) and python_objects.own_methods(type(value))):
            self.add_attributes(f"{subject}.", value, is_model=is_model, depth=depth - 1)

    def add_attributes(self, prefix: str, owner: Any, *, is_model: bool, depth: int = _MAX_DEPTH) -> None:
        """Describes the settings and the custom methods of an object."""
        if not type(owner).__dictoffset__:
            return
        found = dict(object_settings.of(owner))
        parts = {name: value for name, value in compat.attribute_values(owner) if isinstance(value, _PARTS)}
        parts |= compat.hidden_settings(owner)
        if isinstance(owner, keras.Optimizer):  # Once it has trained, its rate is state.
            if (
                isinstance(rate := found.get("_learning_rate"), keras.Variable)
                and not owner.iterations.numpy()
            ):
                parts["_learning_rate"] = float(f"{rate.numpy():.6g}")
        is_adapted = isinstance(owner, (*vocabularies.ADAPTABLE, keras.layers.Normalization))
        for name, value in (found | parts).items():
            if (short := name.lstrip("_")) not in _IGNORED and not (is_adapted and _ADAPTED.fullmatch(short)):
                is_given = name in parts or object_settings.is_argument(owner, name)
                is_given &= not object_settings.is_array(value)
                self.add(prefix + short, value, is_model=is_model and is_given, depth=depth)
        for kind in filter(python_objects.is_own, reversed(type(owner).__mro__)):
            for name in _TRAINING_METHODS:
                if name in vars(kind):
                    self.add(prefix + name, vars(kind)[name], is_model=False)

    def _add_code(self, subject: str, function: types.FunctionType) -> None:
        if not python_objects.is_own(function):
            return
        functions = [function]
        defaults = [*(function.__defaults__ or ()), *(function.__kwdefaults__ or {}).values()]
        for path, value in [("defaults", defaults), *python_objects.used_by([function])]:
            if inspect.isfunction(value) and value.__module__ == function.__module__:
                functions.append(value)
            for name, constant in _constants(path.rpartition("/")[2], value, function.__code__):
                self.other[f"{name} in {subject}"] = object_settings.describe(constant)
        code = [list(_instructions(one.__code__)) for one in functions]
        self.other[f"the code of {subject}{DIGEST}{sys.implementation.cache_tag}"] = digest(code)
        # A separate subject, because stored digests of the code do not cover these.
        if slices := [found for one in functions for found in _slices(one.__code__)]:
            self.other[f"the slices in {subject}{DIGEST}{sys.implementation.cache_tag}"] = digest(slices)


def _constants(name: str, value: Any, code: types.CodeType) -> Iterator[tuple[str, Any]]:
    """Yields a number, or those entries of a configuration that some code names."""
    if isinstance(value, numbers.Number | tuple) or (name == "defaults" and value):
        yield name, value
    elif (
        isinstance(value, dict)
        or dataclasses.is_dataclass(value)
        or type(value).__name__.endswith("Namespace")
    ):
        for key in (one for one in (*code.co_names, *code.co_consts) if isinstance(one, str)):
            entry = value.get(key) if isinstance(value, dict) else getattr(value, key, None)
            if isinstance(entry, numbers.Number):
                yield f"{name}.{key}", entry


def _instructions(code: types.CodeType) -> Iterator[object]:
    """Yields what a function computes, without its strings, which include docstrings and messages."""
    yield code.co_code, code.co_names
    for constant in code.co_consts:
        if isinstance(constant, types.CodeType):
            yield from _instructions(constant)
        elif isinstance(constant, numbers.Number | tuple):
            yield constant


def _slices(code: types.CodeType) -> Iterator[slice]:
    """Yields slices such as that of `x[:3]`. Python 3.14 stores them as constants, in place of their bounds."""
    for constant in code.co_consts:
        if isinstance(constant, types.CodeType):
            yield from _slices(constant)
        elif isinstance(constant, slice):
            yield constant


def of_model(model: keras.Model | None, optimizer: Any = None, dataset: object = None) -> Settings:
    """Describes a model, the optimizer of a custom loop, and how a dataset maps features to IDs."""
    settings, seen = Settings(), collections.Counter[str]()
    layers = [] if model is None else naming.layers_of(model)
    for one in layers:
        if isinstance(one.layer, keras.layers.InputLayer) or fingerprints.is_excluded(one.layer):
            continue
        label = names.text(names.identity(one.name)) or "model"
        seen[label] += 1
        label += f"[{seen[label] - 1}]" * (seen[label] > 1)
        settings.model[label] = type(one.layer).__name__
        settings.add_attributes(f"{label}." if one.name else "", one.layer, is_model=True)
    if optimizer is not None:
        settings.add("optimizer", optimizer, is_model=True)
    if model is not None:  # `build` can add layers.
        kinds = [
            type(one.layer).__name__ for one in layers if not isinstance(one.layer, keras.layers.InputLayer)
        ]
        subject = "the layers" if model.built else "the layers before the first call"
        settings.model[subject] = digest(sorted(kinds))
        if model.built:
            settings.model["the connections of the layers"] = digest(compat.connections(model))
    if lookups := [one for pipeline in pipelines_of(dataset) for one in _lookups(pipeline)]:
        settings.other["the vocabularies or bucket boundaries of the dataset"] = digest(sorted(set(lookups)))
    return settings


def platform(strategy: tf.distribute.Strategy) -> str:
    """Returns what can change the description of an unchanged program."""
    return f"Keras {keras.__version__}, {type(strategy).__name__} of {strategy.num_replicas_in_sync}"


def _lookups(pipeline: tf.data.Dataset) -> Iterator[str]:
    yield from (fingerprints.of_table(*table) for table in compat.dataset_tables(pipeline))
    for node in compat.dataset_nodes(pipeline, compat.reader_inputs):
        for function in compat.dataset_functions(node):
            buckets = (op for op in function.graph.get_operations() if op.type == "Bucketize")
            yield from (repr(op.get_attr("boundaries")) for op in buckets)


def digest(value: object) -> str:
    """Returns the text for a value that is too long to show."""
    return DIGEST + fingerprints.of_bytes(repr(value).encode())
