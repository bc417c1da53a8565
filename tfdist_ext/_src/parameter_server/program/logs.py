"""How do the logs of a step, and what it took to compute it, travel to the chief?

Logs: scalars in one vector, everything else by itself. Times: as the shape of a tensor without elements, since the
chief knows shapes without fetching anything.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple

import keras
import tensorflow as tf

from tfdist_ext._src.base import compat, graph_times
from tfdist_ext._src.cluster import environment

_MICROSECOND = 1e-6
# Looked at once: what is traced must be read in the same way.


def is_timed() -> bool:
    """Returns whether steps take their times. TensorFlow has no clock with deterministic operations."""
    return not (environment.switches_diagnostics_off() or compat.is_op_determinism_enabled())


class WorkerTimes(NamedTuple):
    """How long did a worker compute?

    Attributes:
        began: Unix seconds on the clock of the worker.
        input: Seconds until the batch was there.
        pull: Seconds after that until the last variable was there.
        compute: Seconds after that until the push was computed.
    """

    began: float
    input: float
    pull: float
    compute: float


class TimedCompute:
    """The times of one compute, while it is traced."""

    def __init__(self):
        self._marks = [graph_times.time_after()] if is_timed() else []

    def begin_on(self, data):
        """Takes the time when the batch is there; returns it for the model."""
        if not is_timed():
            return data
        self._marks.append(graph_times.time_after(data))
        return graph_times.begun_after(self._marks[-1], data)

    def as_shape(self, arrivals, computed) -> tf.Tensor:
        """Returns a tensor without elements, whose shape `read_times` reads; an empty shape where nothing is timed.

        Args:
            arrivals: Times at which variables came.
            computed: What the worker hands over.
        """
        if not is_timed():
            return tf.zeros([0], tf.bool)
        pulled = tf.reduce_max(tf.stack([*self._marks, *arrivals]))
        marks = [*self._marks, pulled, graph_times.time_after(computed)]
        since_epoch = [tf.cast(mark / _MICROSECOND, tf.int64) for mark in marks]
        return tf.zeros(tf.stack([0, *since_epoch]), tf.bool)


def read_times(shape) -> WorkerTimes | None:
    """Returns the times that a shape tells; None where nothing was timed.

    Example:
        >>> read_times([0, 5_000_000, 5_100_000, 5_050_000, 5_400_000])
        WorkerTimes(began=5.0, input=0.1, pull=0.0, compute=0.3)
    """
    if len(shape) == 1:
        return None
    _, began, drawn, pulled, computed = (int(size) for size in shape)
    pulled = max(pulled, drawn)
    parts = (drawn - began, pulled - drawn, computed - pulled)
    # A clock that is set back must not make time negative.
    return WorkerTimes(began / 1e6, *(max(0, part) / 1e6 for part in parts))


class LogReading:
    """What the tensors of a step's logs mean.

    Args:
        logs: Structure of the logs, while the step is traced.

    Attributes:
        outputs: The tensors to fetch, only while the step is traced: one vector of all scalars, then the others.
        is_named: Whether the logs are a dictionary.
    """

    def __init__(self, logs):
        flat = [
            tf.convert_to_tensor(x) if isinstance(x, keras.Variable) else x for x in tf.nest.flatten(logs)
        ]
        self._leaves = [(_kind(leaf), None if tf.is_tensor(leaf) else leaf) for leaf in flat]
        self._structure = tf.nest.map_structure(lambda leaf: None, logs)
        numbers, others = (
            [leaf for leaf, (kind, _) in zip(flat, self._leaves, strict=True) if kind == wanted]
            for wanted in ("number", "other")
        )
        self._dtypes = [leaf.dtype.as_numpy_dtype for leaf in numbers]
        vector = [tf.cast(number, tf.float64) for number in numbers]
        self.outputs = [tf.stack(vector) if vector else tf.zeros([0], tf.float64), *others]
        self.is_named = isinstance(logs, dict)

    def read(self, outputs):
        """Returns the fetched logs as a structure of NumPy values."""
        return self.of_arrays([output.numpy() for output in outputs])

    def of_arrays(self, outputs: Sequence[Any]) -> Any:
        """Like `read`, for outputs that are NumPy values already."""
        numbers = iter(zip(outputs[0], self._dtypes, strict=True))
        others = iter(outputs[1:])
        flat = []
        for kind, constant in self._leaves:
            if kind == "number":
                value, dtype = next(numbers)
                flat.append(dtype(value))
            else:
                flat.append(next(others) if kind == "other" else constant)
        return tf.nest.pack_sequence_as(self._structure, flat)


def _kind(leaf) -> str:
    if not tf.is_tensor(leaf):
        return "constant"
    return "number" if leaf.shape.rank == 0 and leaf.dtype != tf.string else "other"
