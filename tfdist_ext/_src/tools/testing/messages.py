"""Sends values to and from worker processes, as lines of the JSON that checkpoints use for Python state."""

from __future__ import annotations

import io
from collections.abc import Mapping
from typing import Any

from tfdist_ext._src.checkpoint.format import plain_data

Stream = io.BufferedIOBase


def encode(value: Any, name: str = "value") -> bytes:
    """Returns the message for a value. Named tuples and mappings lose their types, and tensors become arrays.

    Raises:
        TypeError: Something in `value` is not plain data; the message names its place, starting from `name`.
    """
    return plain_data.dumps(_plain(value), name) + b"\n"


def write_message(stream: Stream, value: Any) -> None:
    """Writes one message; see `encode`."""
    stream.write(encode(value))
    stream.flush()


def read_message(stream: Stream) -> Any:
    """Reads one message, or raises `EOFError`."""
    if not (line := stream.readline()).endswith(b"\n"):
        raise EOFError("The other process closed the pipe.")
    return plain_data.loads(line)


def _plain(value: Any) -> Any:
    if isinstance(value, Mapping):
        return {key: _plain(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return (list if isinstance(value, list) else tuple)(map(_plain, value))
    return value.numpy() if callable(getattr(value, "numpy", None)) else value
