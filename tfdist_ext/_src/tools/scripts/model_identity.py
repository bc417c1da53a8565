"""Describes a model with its first call of `fit`, and stores that beside its checkpoints."""

from __future__ import annotations

import dataclasses
import inspect
import json
import secrets
import types
from collections.abc import Iterator, Mapping
from typing import Any

import keras
import tensorflow as tf

from tfdist_ext._src.base import compat, errors, format_versions, strict_json
from tfdist_ext._src.checkpoint.format import file_system, layout, plain_data
from tfdist_ext._src.checkpoint.format.manifest import checksum_of, newest_first
from tfdist_ext._src.checkpoint.state import (
    fit_input,
    input_description,
    model_settings,
    python_objects,
    random_streams,
)
from tfdist_ext._src.checkpoint.state.input_changes import InputDescription
from tfdist_ext._src.checkpoint.state.model_settings import Settings, digest
from tfdist_ext._src.checkpoint.stores import model_folders
from tfdist_ext._src.checkpoint.stores.object_store import FsspecStore
from tfdist_ext._src.checkpoint.stores.opening import open_directory
from tfdist_ext._src.checkpoint.tensors import vocabularies, weight_digests
from tfdist_ext._src.data import object_settings
from tfdist_ext._src.step.inputs import fingerprints
from tfdist_ext._src.step.loop.callbacks import nested
from tfdist_ext._src.tools.scripts import python_sources
from tfdist_ext._src.tools.scripts.model_choice import BATCH_SIZE, DATA, SEED, Folder, Identity

FILE, FORMAT = layout.IDENTITY_FILE, 3
_ARGUMENTS = ("class_weight", "shuffle", "steps_per_epoch", "validation_split")
_STEERING = (
    keras.callbacks.EarlyStopping,
    keras.callbacks.LearningRateScheduler,
    keras.callbacks.ReduceLROnPlateau,
)
_STEERING_NAMES = {"assign", "learning_rate", "set_weights"}


def platform(model: keras.Model) -> str:
    """See `Identity.platform`."""
    return model_settings.platform(model.distribute_strategy)


def describe(
    model: keras.Model,
    arguments: Mapping[str, Any],
    callbacks: keras.callbacks.CallbackList,
    place: dict[str, str],
    directory: str,
) -> Identity:
    """Describes the running call of `fit`, given its arguments and the checkpoint directory of the script."""
    fit = compat.RunningFit.current()
    assert fit is not None
    given, pipeline = fit.epochs.given, fit_input.pipeline_of(fit.epochs)
    settings, data = model_settings.of_model(model, dataset=pipeline), input_description.describe(pipeline)
    if model.built:
        # A dynamic table can grow, and the others have their sizes among their arguments.
        own = [one for one in compat.layers_of(model) if python_objects.own_methods(type(one))]
        shapes = [tuple(weight.shape) for one in own for weight in compat.layer_parts(one).variables]
        settings.model["the shapes of the weights"] = digest(shapes)
    defaults = inspect.signature(keras.Model.fit).parameters
    for name in _ARGUMENTS:
        settings.add(name, arguments.get(name, defaults[name].default), is_model=False)
    _add_callbacks(settings, callbacks)
    lookups = [vocabularies.keys_of(layer) for layer in compat.layers_of(model)]
    training = settings.other | {
        BATCH_SIZE: str(arguments.get("batch_size") or data.batch_sizes[:1]).strip("[]"),
        DATA: digest(list(_data(given, data))),
        "the vocabularies": digest(list(filter(None, lookups))),
    }
    if isinstance(given, tf.data.Dataset) and (lists := input_description.float_lists_of_functions(given)):
        training["the bucket boundaries of the data"] = digest(lists)
    if sources := python_sources.of_input(given, directory):
        training["the files or arrays that the input's code reads"] = digest(sources)
    weights = list(weight_digests.of_model(model).values())
    start = {"initial_epoch": str(arguments.get("initial_epoch", 0))}
    if compat.global_seed() is not None:
        start[SEED] = str(compat.global_seed())
        # Another strategy may shard the weights differently, or create them at another time.
        parts = digest([platform(model), [one.partition(":")[0] for one in weights]])
        start[f"the initial weights{parts}"] = digest(weights)
    if isinstance(given, tf.data.Dataset):
        start["the shuffle seed"] = digest(data.seeds)
    epochs = int(fit.callback_params()["epochs"] or 0)
    streams = random_streams.state_of_process()
    return Identity(
        model=settings.model, training=training, start=start, epochs=epochs, platform=platform(model), place=place,
        random=fingerprints.of_bytes(plain_data.dumps([streams["python"], streams["numpy"]])),
    )  # fmt: skip


def _data(given: Any, data: InputDescription) -> Iterator[object]:
    """Yields what identifies the examples. The pipeline that Keras builds for other input depends on the strategy."""
    if isinstance(given, keras.utils.PyDataset):
        found = [
            value for name, value in object_settings.of(given) if object_settings.is_argument(given, name)
        ]
        yield from (python_objects.Contents(value).fingerprint for value in found)
    elif isinstance(given, types.GeneratorType):
        code, values = given.gi_code, inspect.getgeneratorlocals(given)
        found = [values.get(name) for name in code.co_varnames[: code.co_argcount + code.co_kwonlyargcount]]
        yield from (python_objects.Contents(value).fingerprint for value in found)
    else:
        yield data.files, data.data, data.values
        if isinstance(given, tf.data.Dataset):
            yield data.transformations, data.lengths, input_description.of_functions(given)


def _add_callbacks(settings: Settings, callbacks: keras.callbacks.CallbackList) -> None:
    """Describes the callbacks that steer training. The others often hold times and paths."""
    kinds = []
    for callback in nested([callbacks]):
        used = {name for one in python_objects.own_methods(type(callback)) for name in one.__code__.co_names}
        if isinstance(callback, _STEERING) or used & _STEERING_NAMES:
            kinds.append(type(callback).__name__)
            for name, value in object_settings.of(callback):
                if object_settings.is_argument(callback, name) and not isinstance(value, str):
                    value = abs(value) if name == "min_delta" and isinstance(value, int | float) else value
                    settings.add(f"{kinds[-1]}.{name}", value, is_model=False)
    settings.other["the callbacks"] = str(sorted(kinds))


def write(folder: str, identity: Identity) -> None:
    """Stores an identity atomically.

    Raises:
        CheckpointError: The folder is not writable.
    """
    place = {subject: text for subject, text in identity.place.items() if text}
    fields = {format_versions.KEY: FORMAT, **dataclasses.asdict(identity), "place": place}
    content = json.dumps(fields | {"checksum": checksum_of(fields)}, indent=1).encode()
    try:
        if "://" in folder:
            FsspecStore(folder).put(FILE, content)
            return
        local, draft = file_system.LocalFileSystem(), f"{folder}/.{FILE}.{secrets.token_hex(8)}"
        file_system.make_folders(local, folder)
        local.write(draft, content)
        local.fsync_file(draft)
        local.replace(draft, f"{folder}/{FILE}")
    except OSError as error:
        raise file_system.explain(error, folder) from None


def read_folders(directory: str, task: str) -> dict[int, Folder]:
    """Returns the subdirectories of a script by number; see `layout.model_folder` for `task`.

    Raises:
        CheckpointError: The directory cannot be read, or an identity is damaged.
    """
    root = open_directory(directory)
    root.records()  # Explains an unreadable location.
    found = {}
    for name in model_folders.names_in(root):
        if name == layout.model_folder(number := int(name.split("-")[1]), task):
            records = open_directory(f"{root.path}/{name}").records()
            newest = next(iter(newest_first(records) or records), None)
            fit, is_finished = (newest.fit or 1, newest.ended_fit is not None) if newest else (0, False)
            found[number] = Folder(_read(f"{root.path}/{name}"), fit, is_finished)
    return found


def _read(folder: str) -> Identity | None:
    path = f"{folder}/{FILE}"
    try:
        content = (
            FsspecStore(folder).get(FILE) if "://" in folder else file_system.LocalFileSystem().read(path)
        )
        if content is None:
            return None
        fields = strict_json.read(dict[str, Any], strict_json.parse(content))
        format_versions.check(fields, FORMAT, path)
        if fields.get(format_versions.KEY) == FORMAT and fields.pop("checksum", None) != checksum_of(fields):
            raise ValueError("its checksum does not match")
        if fields.pop(format_versions.KEY, 1) == 1:
            fields |= {"place": {}, "random": ""}
        return strict_json.read(Identity, fields)
    except FileNotFoundError:
        return None
    except (OSError, ValueError, strict_json.MalformedError) as error:
        raise errors.CheckpointCorruptError(
            f"{path} cannot be read: {error}. Delete it to identify this model by its order in the script.",
            path=path,
        ) from None
