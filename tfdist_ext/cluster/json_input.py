"""Reads JSON that users write, such as TF_CONFIG and price tables.

Every `ValueError` has a one-line message that completes a sentence beginning with the name of the input.
"""

from __future__ import annotations

import json
import os
import re
from collections.abc import Callable
from typing import Any

MAX_BYTES = 4 * 2**20
MAX_DEPTH = 64
_TOO_LARGE = f"is larger than the limit of {MAX_BYTES // 2**20} MiB"
_STRING_OR_BRACKET = re.compile(r'"(?:[^"\\]++|\\.)*+"?|[\[\]{}]')


def read_text(path: str | os.PathLike[str]) -> str:
    """Reads a UTF-8, UTF-16 or UTF-32 file, with or without a byte order mark.

    Raises:
        OSError: The file cannot be read.
        ValueError: It is empty, too large or in another encoding.
    """
    with open(path, "rb") as file:
        data = file.read(MAX_BYTES + 1)
    if len(data) > MAX_BYTES:
        raise ValueError(_TOO_LARGE)
    try:
        text = data.decode(json.detect_encoding(data))
    except UnicodeDecodeError as error:
        raise ValueError(f"is not valid {error.encoding} at byte {error.start}; save it as UTF-8") from None
    if not text.strip():
        raise ValueError("is empty")
    return text


def parse(text: str, on_duplicate: Callable[[str], None]) -> Any:
    """Parses JSON.

    Args:
        text: The JSON, optionally after a byte order mark.
        on_duplicate: Called with each key that an object repeats with another value. The last value is used.

    Raises:
        ValueError: The text is invalid, too large or too deeply nested.
    """
    if len(text) > MAX_BYTES:
        raise ValueError(_TOO_LARGE)
    text = text.removeprefix("\ufeff")
    depth = 0
    for token in _STRING_OR_BRACKET.finditer(text):
        depth += (token[0] in "[{") - (token[0] in "]}")
        if depth > MAX_DEPTH:
            raise ValueError(f"is nested deeper than the limit of {MAX_DEPTH} levels")

    def build_object(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
        result: dict[str, Any] = {}
        for key, value in pairs:
            if key in result and result[key] != value:
                on_duplicate(key)
            result[key] = value
        return result

    try:
        return json.loads(text, object_pairs_hook=build_object)
    except json.JSONDecodeError as error:
        around = text[max(0, error.pos - 20) : error.pos + 20]
        raise ValueError(f"is not JSON: {error}; near {around!r}{_hint(text, error.pos)}") from None
    except ValueError:
        raise ValueError("has a number with too many digits") from None


def shortened(text: str, limit: int = 80) -> str:
    """Returns a string for a message, without its middle if it has more than `limit` characters."""
    return text if len(text) <= limit else f"{text[: limit // 2]} ... {text[-(limit // 2) :]}"


def _hint(text: str, position: int) -> str:
    before, after = text[:position].rstrip(), text[position:]
    if after.startswith(("//", "/*", "#")):
        return ". JSON does not allow comments"
    # Python 3.13 points at the comma, and earlier versions at the bracket.
    if re.match(r".?,\s*[\]}]", before[-1:] + after):
        return ". Remove the trailing comma"
    if re.fullmatch(r"\d,\d", before[-2:] + after[:1]):
        return ". Use a decimal point, not a comma"
    if after.startswith(("\u201c", "\u201d", "\u201e")):
        return ". JSON requires straight double quotes"
    return ". JSON requires double quotes, not single ones" if "'" in text else ""
