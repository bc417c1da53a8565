"""Limits the memory that the allocator retains."""

import contextlib
import ctypes


def trim() -> None:
    """Returns the gaps in glibc's heaps to the system."""
    with contextlib.suppress(AttributeError):  # Neither macOS nor musl has it.
        ctypes.CDLL(None).malloc_trim(0)
