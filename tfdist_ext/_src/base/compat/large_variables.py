"""Transfers the values of large variables between tasks in slices. TensorFlow sends no tensor above 2 GiB."""

from __future__ import annotations

import contextlib
import contextvars
from collections.abc import Iterator
from typing import Any

import tensorflow as tf
from tensorflow.python.eager import context
from tensorflow.python.ops import resource_variable_ops

MAX_TRANSFER_BYTES = 256 << 20
# The allocator reuses buffers of this size, whereas it maps larger ones anew for each slice.
_SLICE_BYTES = 16 << 20
_is_saving = contextvars.ContextVar("is_saving", default=False)


class LargeVariable(resource_variable_ops.ResourceVariable):
    """A variable on a parameter server that other tasks read and assign in slices, outside of `tf.function`."""

    def read_value(self) -> tf.Tensor:
        """Returns the value on the current device."""
        if reads_in_slices():
            with tf.device(self.device):
                value = super().read_value()
            return transferred(value) if tf.executing_eagerly() else _in_slices(value, self.device)
        return super().read_value()

    def value(self) -> tf.Tensor:
        """Like `read_value`."""
        return self.read_value() if reads_in_slices() else super().value()

    def __getitem__(self, key: Any) -> tf.Tensor:
        if not tf.executing_eagerly():
            return super().__getitem__(key)
        with tf.device(self.device):  # Only the selected elements are transferred.
            selected = super().__getitem__(key)
        result = tf.identity(transferred(selected))
        result.assign = lambda value, name=None: selected.assign(self._on_server(value))
        return result

    def assign(self, value: Any, *args: Any, **kwargs: Any) -> Any:
        """See `tf.Variable.assign`. The slices are written in place, so the server needs no room for a copy."""
        value = self._converted(value)
        if not tf.executing_eagerly() or value.shape != self.shape or _is_on_task_of(value, self.device):
            return super().assign(value, *args, **kwargs)
        for begin, end in _bounds(value):
            with tf.device(value.device):
                part = tf.strided_slice(value, begin, end)
            with tf.device(self.device):
                tf.raw_ops.ResourceStridedSliceAssign(
                    ref=self.handle, begin=begin, end=end, strides=tf.ones_like(begin), value=part
                )
        with tf.device(self.device):  # Otherwise each later read would copy the variable.
            tf.raw_ops.DisableCopyOnRead(resource=self.handle)
        return self

    def assign_add(self, delta: Any, *args: Any, **kwargs: Any) -> Any:
        """See `tf.Variable.assign_add`."""
        return super().assign_add(self._on_server(delta), *args, **kwargs)

    def assign_sub(self, delta: Any, *args: Any, **kwargs: Any) -> Any:
        """See `tf.Variable.assign_sub`."""
        return super().assign_sub(self._on_server(delta), *args, **kwargs)

    def _converted(self, value: Any) -> Any:
        if not tf.executing_eagerly():
            return value
        with tf.device(value.device if isinstance(value, tf.Variable) else None):
            return tf.convert_to_tensor(value, self.dtype)

    def _on_server(self, value: Any) -> Any:
        if not tf.executing_eagerly():
            return value
        with tf.device(self.device):
            return transferred(self._converted(value))


def slice_transfers_if_large(variable: tf.Variable) -> None:
    """Makes a new variable on a parameter server a `LargeVariable` if its size requires that."""
    if type(variable) is resource_variable_ops.ResourceVariable and _is_large(variable):
        variable.__class__ = LargeVariable


def transferred(tensor: tf.Tensor) -> tf.Tensor:
    """Returns a tensor that operations on the current device can read: a large one of another task is copied."""
    if tf.is_symbolic_tensor(tensor) or not _is_large(tensor):
        return tensor
    is_here = _is_on_task_of(tensor, context.context().device_name)
    return tensor if is_here else _in_slices(tensor, tensor.device)


def reads_in_slices() -> bool:
    """Returns whether `LargeVariable.read_value` transfers slices here."""
    return tf.executing_eagerly() or _is_saving.get()


@contextlib.contextmanager
def saving_in_slices() -> Iterator[None]:
    """Slices reads within a `tf.function` too. Other functions read a large variable on its own server."""
    token = _is_saving.set(True)
    try:
        yield
    finally:
        _is_saving.reset(token)


def _num_bytes(value: tf.Tensor | tf.Variable) -> int:
    return (value.shape.num_elements() or 0) * value.dtype.size


def _is_large(value: tf.Tensor | tf.Variable) -> bool:
    return bool(value.shape.rank) and _num_bytes(value) > MAX_TRANSFER_BYTES


def _is_on_task_of(tensor: tf.Tensor, device: str) -> bool:
    first, second = map(tf.DeviceSpec.from_string, (tensor.device, device))
    if second.job is None:
        return first.job not in ("ps", "worker")
    return (first.job, first.task) == (second.job, second.task or 0)


def _longest_axis(tensor: tf.Tensor) -> int:
    sizes = tensor.shape.as_list()
    return sizes.index(max(sizes))


def _bounds(tensor: tf.Tensor) -> Iterator[tuple[tf.Tensor, tf.Tensor]]:
    """Yields the first and the end index of each slice along the longest axis."""
    axis, sizes = _longest_axis(tensor), tensor.shape.as_list()
    step = max(1, min(_SLICE_BYTES, MAX_TRANSFER_BYTES) * sizes[axis] // _num_bytes(tensor))
    for start in range(0, sizes[axis], step):
        begin, end = [0] * len(sizes), list(sizes)
        begin[axis], end[axis] = start, min(start + step, sizes[axis])
        yield tf.constant(begin, tf.int64), tf.constant(end, tf.int64)


def _in_slices(tensor: tf.Tensor, device: str) -> tf.Tensor:
    """Slices a tensor on `device`, and joins the slices on the current device."""
    parts = []
    for begin, end in _bounds(tensor):
        with tf.device(device):
            part = tf.strided_slice(tensor, begin, end)
        parts.append(tf.identity(part))
    return tf.concat(parts, _longest_axis(tensor))
