"""Distinguishes a flag's default from the same number given on the command line."""

from __future__ import annotations


class Default(int):
    """The default of an integer flag that `--elastic` or `--settings` overrides."""


def given(value: int) -> int | None:
    """Returns a flag's value, or None if it was omitted."""
    return None if isinstance(value, Default) else value
