"""Undoes what additional runs of a step change in Python: the counters of its layers, and the global random streams."""

from __future__ import annotations

import contextlib
import random
from collections.abc import Iterator

import keras
import numpy as np

from tfdist_ext import compat


def _streams() -> tuple[object, bytes, int]:
    _, keys, position, *_ = np.random.get_state()
    return random.getstate(), np.asarray(keys).tobytes(), int(position)


class Snapshot:
    """The numeric attributes of a model's built layers, and the random streams of this process.

    Attributes:
        has_drawn: Whether the latest block of `restored` has used `random` or `np.random`.
    """

    def __init__(self, model: keras.Model):
        self._model = model
        self._numbers = [
            (vars(layer), {name: value for name, value in vars(layer).items() if type(value) in (int, float)})
            for layer in compat.layers_of(model)
            if layer.built or layer is model
        ]
        self.has_drawn = False

    def restore(self) -> None:
        """Resets the attributes."""
        for attributes, numbers in self._numbers:
            attributes.update(numbers)

    @contextlib.contextmanager
    def restored(self, with_streams: bool = False) -> Iterator[None]:
        """Resets the attributes, and optionally the streams, after a block that has not created variables."""
        count, streams, numpy = len(self._model.variables), _streams(), np.random.get_state()
        python, operations = random.getstate(), compat.operation_seeds()
        seeds = None if operations is None else operations.getstate()
        try:
            yield
        finally:
            if len(self._model.variables) != count:
                self._numbers = Snapshot(self._model)._numbers
            else:
                self.has_drawn = _streams() != streams
                self.restore()
            if with_streams:
                random.setstate(python)
                np.random.set_state(numpy)
                if operations is not None:
                    operations.setstate(seeds)
