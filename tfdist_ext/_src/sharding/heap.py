"""Limits the memory that the allocator retains."""

import contextlib
import ctypes


def trim() -> None:
    """Returns the gaps in glibc's heaps to the system."""
    with contextlib.suppress(AttributeError, TypeError):  # Only glibc has it, and Windows rejects None.
        ctypes.CDLL(None).malloc_trim(0)
