"""Runs single steps of a model, and reads and writes its variables."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Mapping

import keras
import numpy as np
import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.checkpoint.state.held_variables import Variable, held_variables
from tfdist_ext._src.step.check.comparison import Values
from tfdist_ext._src.step.keras import differences


class ModelRun:
    """A model whose variables all exist, because it has trained for one step.

    Args:
        model: A compiled model.
        warm_up: The batches of one step.
        device: The device of a model without a strategy. By default, TensorFlow chooses.

    Attributes:
        model: The model.
        variables: Its numeric variables and those of its optimizers. Metrics are compared through the logs.
    """

    def __init__(self, model: keras.Model, warm_up: tf.data.Dataset, device: str = "") -> None:
        self.model, self._device = model, device
        self._global_seeds = keras.random.SeedGenerator(0)
        differences.record_of(model).is_silent = True
        with self._same_global_seeds(), tf.device(self._device):
            model.fit(warm_up, shuffle=False, verbose=0)
        found = {f"model/{number}": variable for number, variable in enumerate(model.variables)}
        known = set(map(id, [*model.variables, *model.metrics_variables]))
        found |= {path: one for path, one in held_variables(model, {}).items() if id(one) not in known}
        self.variables = {("variable", key): one for key, one in found.items() if one.dtype != "string"}

    def read(self) -> Values:
        """Returns copies of the variables."""
        return {key: np.array(variable.numpy()) for key, variable in self.variables.items()}

    def write(self, values: Values) -> None:
        """Assigns the variables."""
        for key, variable in self.variables.items():
            variable.assign(values[key])

    def train(self, batches: tf.data.Dataset) -> Values:
        """Returns the variables and logs after training on the batches."""
        with self._same_global_seeds(), tf.device(self._device):
            history = self.model.fit(batches, shuffle=False, verbose=0).history
        return self.read() | _numeric_logs({name: epochs[-1] for name, epochs in history.items()})

    def evaluate(self, batches: tf.data.Dataset) -> Values:
        """Returns the variables and logs after evaluating the batches."""
        with self._same_global_seeds(), tf.device(self._device):
            logs = self.model.evaluate(batches, verbose=0, return_dict=True)
        return self.read() | _numeric_logs(logs)

    @contextlib.contextmanager
    def _same_global_seeds(self) -> Iterator[None]:
        """Starts the `keras.random` calls without a seed from one state in every run."""
        state = compat.keras_thread_state()
        original = state.get(compat.GLOBAL_SEED_GENERATOR)
        self._global_seeds.state.assign([0, 0])
        state[compat.GLOBAL_SEED_GENERATOR] = self._global_seeds
        try:
            yield
        finally:
            state[compat.GLOBAL_SEED_GENERATOR] = original

    def name_of(self, key: tuple[str, str]) -> str:
        """Returns the name under which the user knows a variable or log."""
        variable: Variable | None = self.variables.get(key)
        return variable.path if isinstance(variable, keras.Variable) else key[1]

    def compute_dtypes(self) -> set[str]:
        """Returns the dtypes of the model's arithmetic; losses and metrics default to `floatx`."""
        return {keras.config.floatx(), *(layer.compute_dtype for layer in compat.layers_of(self.model))}


def _numeric_logs(logs: Mapping[str, object]) -> Values:
    arrays = {("log", name): np.asarray(value) for name, value in logs.items()}
    return {key: array for key, array in arrays.items() if array.dtype.kind not in "OSU"}
