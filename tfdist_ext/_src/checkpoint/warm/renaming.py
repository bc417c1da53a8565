"""Applies the `rename` argument of a warm start to the names of a checkpoint."""

from __future__ import annotations

import difflib
from collections.abc import Collection, Iterable, Mapping

from tfdist_ext._src.base import errors
from tfdist_ext._src.checkpoint.tensors import names
from tfdist_ext._src.checkpoint.tensors.names import Name


def renamed(name: Name, rename: Mapping[str, str]) -> Name:
    """Replaces runs of whole components, the longest first. The new components count as explicit.

    Example:
        >>> renamed(("tower", "~dense_1", "kernel"), {"dense_1": "hidden", "tower": ""})
        ('hidden', 'kernel')
    """
    for size in range(len(name) if rename else 0, 0, -1):
        if (new := rename.get(names.text(name[:size]))) is not None:
            return (*filter(None, new.split("/")), *renamed(name[size:], rename))
    return name[:1] + renamed(name[1:], rename) if name and rename else name


def require_known(wanted: Iterable[str], available: Collection[Name], side: str) -> None:
    """Raises `CheckpointMismatchError` unless each of `wanted` is a run of components of an available name."""
    runs = {
        names.text(name[start:stop])
        for name in available
        for stop in range(len(name) + 1)
        for start in range(stop + 1)
    }
    for one in wanted:
        if one not in runs:
            layers = [names.text(name[:-1] or name) for name in available]
            raise errors.CheckpointMismatchError(
                f"Argument `rename` maps names in the checkpoint to names in the model, but the {side} has no "
                f"{one!r}. Use one of: {names.listing([*difflib.get_close_matches(one, runs), *layers])}."
            )
