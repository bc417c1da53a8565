"""Where do the bytes of a message live? In buffers that are used again.

A new buffer of many megabytes each step is memory that the kernel must map, clear and fault in page by page,
which costs as much as filling it. Results are handed to TensorFlow without a copy, so a buffer is free only when
no array that was cut from it is referenced any more.
"""

from __future__ import annotations

import threading
import weakref

import numpy as np

ALIGNMENT_BYTES = 64


class _Buffer:
    """Memory that has one borrower at a time."""

    def __init__(self, num_bytes: int):
        self.raw = np.empty(num_bytes, np.uint8)
        self._loan: weakref.ref[np.ndarray] | None = None

    @property
    def is_free(self) -> bool:
        return self._loan is None or self._loan() is None

    def lend(self) -> np.ndarray:
        # NumPy makes each view refer to the last array in its chain of bases. The memoryview ends the chain at `loan`.
        loan = np.frombuffer(self.raw.data, np.uint8)
        self._loan = weakref.ref(loan)
        return loan


class BufferPool:
    """Aligned one-dimensional buffers, taken over and over.

    Args:
        max_buffers_of_a_size: How many buffers of one size are kept; more are made when all are in use, and dropped.
        max_bytes: How many bytes are kept in all; the sizes that were asked for longest ago go first.

    Example:
        >>> pool = BufferPool()
        >>> buffer = pool.take(10, np.dtype("float32"))
        >>> buffer.shape, buffer.ctypes.data % ALIGNMENT_BYTES
        ((10,), 0)
    """

    def __init__(self, max_buffers_of_a_size: int = 4, max_bytes: int = 256 * 1024 * 1024):
        self._max_buffers_of_a_size, self._max_bytes = max_buffers_of_a_size, max_bytes
        self._buffers: dict[int, list[_Buffer]] = {}
        # Held while a buffer is looked for: training takes them, and the engine thread of the transport.
        self._lock = threading.Lock()

    def take(self, length: int, dtype: np.dtype) -> np.ndarray:
        """Returns a buffer with unspecified contents that nobody else uses.

        Args:
            length: Number of items.
            dtype: Their dtype.

        Returns:
            Array `[length]`; the buffer is free again when it and all its views are garbage.
        """
        num_bytes = length * dtype.itemsize
        with self._lock:
            raw = self._unused(num_bytes).lend()
        offset = -raw.ctypes.data % ALIGNMENT_BYTES
        return raw[offset : offset + num_bytes].view(dtype)

    def _unused(self, num_bytes: int) -> _Buffer:
        # Those that were asked for last stand last.
        buffers = self._buffers[num_bytes] = self._buffers.pop(num_bytes, [])
        for buffer in buffers:
            if buffer.is_free:
                return buffer
        buffer = _Buffer(num_bytes + ALIGNMENT_BYTES)
        if len(buffers) < self._max_buffers_of_a_size:
            buffers.append(buffer)
            self._forget_old_sizes()
        return buffer

    def _forget_old_sizes(self) -> None:
        """Lets go of buffers until few enough bytes are kept; one that is in use lives on where it is used."""
        kept = sum(buffer.raw.nbytes for buffers in self._buffers.values() for buffer in buffers)
        for num_bytes in list(self._buffers):
            if kept <= self._max_bytes:
                return
            kept -= sum(buffer.raw.nbytes for buffer in self._buffers.pop(num_bytes))
