"""Reads JSON and other small files within the limits of `input_limits`.

Every `ValueError` has a one-line message that completes a sentence beginning with the name of the input.
"""

from __future__ import annotations

import json
import os
from collections.abc import Callable
from typing import Any

from tfdist_ext._src.base.input_limits import MAX_BYTES, MAX_STORED_BYTES


def read_bytes(path: str | os.PathLike[str], max_bytes: int = MAX_STORED_BYTES) -> bytes:
    """Reads a file, but of one that is too large only enough for `parse` to reject it."""
    with open(path, "rb") as file:
        # `read` allocates the size that it is given. Pipes and devices report none.
        return file.read(min(os.fstat(file.fileno()).st_size or max_bytes, max_bytes) + 1)


def read_text(path: str | os.PathLike[str]) -> str:
    """Reads a UTF-8, UTF-16 or UTF-32 file that a user wrote, with or without a byte order mark.

    Raises:
        OSError: The file cannot be read.
        ValueError: It is empty, too large or in another encoding.
    """
    text = _text(read_bytes(path, MAX_BYTES), MAX_BYTES)
    if not text.strip():
        raise ValueError("is empty")
    return text


def parse(
    text: str | bytes,
    on_duplicate: Callable[[str], None] | None = None,
    *,
    max_bytes: int = MAX_BYTES,
    allow_nan: bool = True,
) -> Any:
    """Parses JSON.

    Args:
        text: The JSON, optionally after a byte order mark.
        on_duplicate: Called with each key that an object repeats with another value. The last value is used.
        max_bytes: The largest size.
        allow_nan: Whether to accept the bare words NaN and Infinity, as Python writes them.

    Raises:
        ValueError: The text is invalid, too large or too deeply nested.
    """
    text = _text(text, max_bytes)
    duplicates: list[str] = []
    constants: list[str] = []

    def build_object(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
        result: dict[str, Any] = {}
        for key, value in pairs:
            if key in result and result[key] != value:
                duplicates.append(key)
            result[key] = value
        return result

    try:
        value = json.loads(
            text,
            object_pairs_hook=build_object if on_duplicate else None,
            parse_constant=None if allow_nan else constants.append,
        )
    except json.JSONDecodeError as error:
        around = text[max(0, error.pos - 20) : error.pos + 20]
        raise ValueError(f"is not JSON: {error}; near {around!r}") from None
    except RecursionError:
        raise ValueError("is nested too deeply") from None
    except ValueError:
        raise ValueError("has a number with too many digits") from None
    if constants:
        raise ValueError(f"is not JSON: {constants[0]} is not a valid JSON number")
    if on_duplicate:
        for key in duplicates:
            on_duplicate(key)
    return value


def _text(data: str | bytes, max_bytes: int) -> str:
    if len(data) > max_bytes:
        raise ValueError(f"is larger than the limit of {max_bytes // 2**20} MiB")
    try:
        text = data if isinstance(data, str) else data.decode(json.detect_encoding(data))
    except UnicodeDecodeError as error:
        raise ValueError(f"is not valid {error.encoding} at byte {error.start}; save it as UTF-8") from None
    return text.removeprefix("\ufeff")


def shortened(text: str, limit: int = 80) -> str:
    """Returns a string for a message, without its middle if it has more than `limit` characters."""
    return text if len(text) <= limit else f"{text[: limit // 2]} ... {text[-(limit // 2) :]}"
