"""Models whose named parts can be reordered, replaced and resized."""

import zlib
from unittest import mock

import keras
import numpy as np
import tensorflow as tf
from keras import layers

from tfdist_ext._src.checkpoint.tensors import contents
from tfdist_ext._src.checkpoint.tensors.snapshot import VariableList
from tfdist_ext.checkpoint import TrainingCheckpointManager, TrainingState

FEATURES = ["user", "item", "city"]


def ranker(features=FEATURES, rows=6, width=2, optimizer="adam", hidden=lambda x: x, dtype=None):
    ids = keras.Input((), dtype="int64")
    found = [hidden(layers.Embedding(rows, width, name=name, dtype=dtype)(ids)) for name in features]
    model = keras.Model(ids, layers.Dense(1, name="head")(layers.Add()(found)))
    model.compile(optimizer, "mse")
    return model


class Holder(keras.Model):
    """Holds one part per feature in the container that `hold` builds from a dictionary."""

    def __init__(self, features, make, hold):
        super().__init__()
        parts = {name: make(name) for name in features}
        self.held = hold(parts)
        self.part = lambda name: parts[name]
        self.features = " ".join(features)

    def call(self, x):
        return sum(self.part(name)(x) for name in self.features.split())


def data():
    return tf.data.Dataset.from_tensor_slices((np.arange(16) % 6, np.arange(16) / 16)).batch(4)


def state_of(model):
    """Returns a state with all variables built."""
    state = TrainingState(model, allow_missing=["input"])
    state.variables()
    return state


def fill(variables):
    """Gives each of the variables, by label, a value that depends only on its label."""
    for label, variable in variables.items():
        random = np.random.default_rng(zlib.crc32(label.encode()))
        variable.assign(random.uniform(1, 1000, variable.shape).astype(tf.as_dtype(variable.dtype).name))


def values(variables):
    return {label: variable.numpy() for label, variable in variables.items()}


def with_slots(model, variables):
    """Adds to variables, by label, their slots in all lists of the optimizer that run parallel to them."""
    optimizer = getattr(model.optimizer, "inner_optimizer", model.optimizer)
    found = dict(variables)
    for attribute, slots in vars(optimizer).items():
        if isinstance(slots, list) and attribute not in ("_variables", "_trainable_variables"):
            for label, variable in variables.items():
                index = optimizer._trainable_variables_indices.get(optimizer._var_key(variable))
                if index is not None and index < len(slots) and isinstance(slots[index], keras.Variable):
                    found[f"{label}/{attribute}"] = slots[index]
    return found


def by_path(model):
    state_of(model)
    return with_slots(model, {variable.path: variable for variable in model.weights})


def save(state, folder, step=1, *, earlier_release=False):
    """Saves; earlier releases wrote the same files without names and vocabularies."""
    paths = VariableList.paths

    def only_paths(self):
        later = contents.NAMES, contents.VOCABULARIES, contents.STORED_VOCABULARIES
        return {k: v for k, v in paths(self).items() if k not in later}

    manager = TrainingCheckpointManager(state, folder, stop_on_sigterm=False)
    with mock.patch.object(VariableList, "paths", only_paths if earlier_release else paths):
        manager.save(step)
    manager.wait()


def restore(state, folder):
    """Restores, and returns the warnings."""
    return TrainingCheckpointManager(state, folder, stop_on_sigterm=False).restore_or_initialize().notes
