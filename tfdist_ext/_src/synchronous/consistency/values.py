"""Fingerprints, compares and broadcasts variables in chunks, so that large tables need little extra memory."""

from __future__ import annotations

import math
import weakref

import numpy as np
import tensorflow as tf

from tfdist_ext._src.base import compat, task_comparison
from tfdist_ext._src.collectives.process_group import ProcessGroup
from tfdist_ext._src.step.inputs import fingerprints

# Different processors can round the same update differently. For 32 and 64 bits the bound is 1,024 units in the last
# place of the largest element, the random walk of a million updates; for 16 bits it is 2 to 4 units.
_ROUNDING = {tf.float64: 2.0**-42, tf.float32: 2.0**-13, tf.float16: 2.0**-8, tf.bfloat16: 2.0**-6}

_baselines: dict[int, str | None] = {}


def fingerprint(value: tf.Variable | tf.Tensor) -> str:
    """Returns the fingerprint of a tensor, or of a variable's first local copy."""
    return fingerprints.of_tensor(_read(value))


def shape_of(variable: tf.Variable) -> list[int]:
    """Returns the shape of a variable's current value."""
    return list(_read(variable).shape)


def baseline(variable: tf.Variable) -> str | None:
    """Returns the fingerprint of a variable after its creation or its last Keras loop; None if unknown."""
    return _baselines.get(id(variable))


def set_baseline(variable: tf.Variable, value: str | None) -> None:
    """Records the fingerprint from which a later check infers the worker that changed a variable."""
    if id(variable) not in _baselines:
        weakref.finalize(variable, _baselines.pop, id(variable), None).atexit = False
    _baselines[id(variable)] = value


def broadcast(variable: tf.Variable, group: ProcessGroup) -> None:
    """Assigns the chief's value to all copies of a numeric variable. Runs on every worker."""
    for rows in _chunks(variable):
        chunk = _from_chief(variable, rows, group)
        for copy in _copies(variable)[0 if group.rank else 1 :]:
            with tf.device(copy.device):
                if rows is None:
                    copy.assign(chunk)
                else:
                    tf.raw_ops.ResourceStridedSliceAssign(
                        ref=copy.handle, begin=[rows.start], end=[rows.stop], strides=[1], value=chunk
                    )


def differs_by_rounding(value: tf.Variable | tf.Tensor, group: ProcessGroup) -> bool:
    """Returns whether all workers are within rounding error of the chief. Runs on every worker."""
    if value.dtype not in _ROUNDING:
        return False
    is_close = True
    for rows in _chunks(value):
        expected = _from_chief(value, rows, group).astype(np.float64)
        bound = _ROUNDING[value.dtype] * np.max(np.abs(expected), initial=0.0, where=np.isfinite(expected))
        is_close &= np.allclose(_chunk(value, rows).astype(np.float64), expected, 0, bound, equal_nan=True)
    return task_comparison.is_true_everywhere(group, is_close, name="model/rounding")


def _copies(variable: tf.Variable) -> tuple[tf.Variable, ...]:
    return variable.values if isinstance(variable, compat.DistributedVariable) else (variable,)


def _read(value: tf.Variable | tf.Tensor) -> tf.Tensor:
    return compat.read_without_copy(_copies(value)[0]) if isinstance(value, tf.Variable) else value


def _chunks(value: tf.Variable | tf.Tensor) -> list[slice | None]:
    """Returns ranges of the first axis; None stands for the whole value."""
    shape = _read(value).shape
    if math.prod(shape) * value.dtype.size <= fingerprints.CHUNK_BYTES:
        return [None]
    step = max(1, fingerprints.CHUNK_BYTES // (math.prod(shape[1:]) * value.dtype.size))
    return [slice(start, min(start + step, shape[0])) for start in range(0, shape[0], step)]


def _chunk(value: tf.Variable | tf.Tensor, rows: slice | None) -> np.ndarray:
    return np.asarray((_read(value) if rows is None else _read(value)[rows]).numpy())


def _from_chief(value: tf.Variable | tf.Tensor, rows: slice | None, group: ProcessGroup) -> np.ndarray:
    own = _chunk(value, rows)
    received = group.broadcast(own.reshape(-1).view(np.uint8), name="model/value")
    return received.view(own.dtype).reshape(own.shape)
