"""Validates the format version of stored JSON documents."""

from __future__ import annotations

from collections.abc import Mapping

KEY = "format"


def check(document: Mapping[str, object], newest: int, description: str) -> None:
    """Checks that this release can read a document. A document without a version has version 1.

    Args:
        document: The parsed JSON object.
        newest: The highest supported version.
        description: Names the document in the error message.

    Raises:
        ValueError: The version is invalid or unsupported.
    """
    version = document.get(KEY, 1)
    if type(version) is not int or version < 1:
        raise ValueError(
            f"{description} has an invalid format version: expected a positive integer, got {version!r}."
        )
    if version > newest:
        raise ValueError(
            f"{description} has unsupported format version {version}; this release reads versions up to {newest}. "
            "Upgrade tfdist_ext to read it."
        )
