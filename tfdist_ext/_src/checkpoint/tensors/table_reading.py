"""Reads single tables from the stacks of a checkpoint, in the form in which a program holds them."""

from __future__ import annotations

import functools
from collections.abc import Callable, Mapping, Sequence

import numpy as np
import tensorflow as tf

from tfdist_ext._src.checkpoint.format.bundle_index import StoredSlice
from tfdist_ext._src.checkpoint.format.increments import stored_slices
from tfdist_ext._src.checkpoint.tensors import conversion
from tfdist_ext._src.checkpoint.tensors.contents import Contents, View
from tfdist_ext._src.checkpoint.tensors.server_tensors import HERE
from tfdist_ext._src.sharding.dynamic import keys
from tfdist_ext._src.sharding.dynamic.maps import KEY
from tfdist_ext._src.sharding.dynamic.table import MAP_NAMES


class Reader:
    """The values of a checkpoint. Consecutive tables share one read of a slice.

    Args:
        prefix: The bundle.
        views: The `Contents.views` of the checkpoint.
        source_of: Maps a saved key to the key whose tensor is read in its place, or to None to read nothing.

    Attributes:
        slices: The slices of each stored tensor.
    """

    def __init__(self, prefix: str, views: Mapping[str, View], source_of: Callable[[str], str | None] = str):
        self.slices, self._views, self._source_of = stored_slices(prefix), views, source_of
        self._cached: dict[str, list[StoredSlice]] = {}

    def place(self, source: str) -> tuple[str, int]:
        """Returns the tensor that has a saved value, or "" if none is read, and the value's first row in it."""
        view = self._views.get(source)
        return self._source_of(view.key if view else source) or "", view.rows.start if view else 0

    def parts(self, source: str, target: View | None) -> Sequence[StoredSlice]:
        """Returns the slices of a saved value from row 0 on, for a table of a collection or for another variable."""
        view, (key, _) = self._views.get(source), self.place(source)
        parts = self.slices[key]
        if view is not None:
            if key not in self._cached:
                self._cached[key] = conversion.cached(parts)
            parts = conversion.window(self._cached[key], view.rows)
        if target is None or (view is not None and view.member == target.member):
            return parts
        if target.is_one_row and view is None:
            return [conversion.as_one_row(parts)]
        if target.stack.weight in MAP_NAMES:
            ids_of = keys.ids_of if view is None else keys.ids_in_stack
            return conversion.mapped(parts, functools.partial(_with_keys, ids_of, target.member))
        return parts


def _with_keys(ids_of: Callable[[np.ndarray], np.ndarray], member: int, value: tf.Tensor) -> tf.Tensor:
    entries = np.array(value)
    is_used = entries[:, KEY] != keys.EMPTY
    with tf.device(HERE):
        ids = tf.constant(ids_of(entries[is_used, KEY]))
        entries[is_used, KEY] = keys.stacked_keys(ids, tf.constant(member, tf.int64))
        return tf.constant(entries)


def with_whole_stacks(sources: Mapping[str, str], saved: Contents, here: Contents) -> dict[str, str]:
    """Replaces the views of each unchanged stack by its key, so that it is read like any other variable."""
    found = dict(sources)
    for key, own in here.tables.items():
        first, theirs = next(iter(own.values())), [sources.get(part, "") for part in own.values()]
        if (view := saved.views.get(theirs[0])) is not None and theirs == saved.parts([view.key]):
            if view.stack.bounds == here.views[first].stack.bounds:
                found[key] = view.key
                for part in own.values():
                    del found[part]
    return found
