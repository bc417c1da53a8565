"""Fingerprints the files and arrays that the Python code of an input names, without running that code."""

from __future__ import annotations

import itertools
import os
from collections.abc import Iterator, Sequence

import numpy as np
import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.checkpoint.state import input_code, python_objects
from tfdist_ext._src.data import file_samples

_MAX_LISTED, _MAX_PATH = 20_000, 4096
# Shorter lists are settings or logs rather than examples.
_MIN_EXAMPLES = 16


def of_input(data: object, checkpoints: str) -> list[object]:
    """Returns what identifies the sources of a `PyDataset`, a generator, or the Python functions of a dataset.

    Args:
        data: The training data of `fit`.
        checkpoints: A directory that the run writes to. Directories that contain it are not sources.
    """
    roots, parts = input_code.roots_of(data), list[object]()
    if roots and isinstance(data, tf.data.Dataset):
        roots += [
            *file_samples.select(compat.source_strings(data), data).values(),
            *file_samples.affixes(data),
        ]
    outputs = [os.path.realpath(checkpoints), os.getcwd()]
    for value in input_code.reachable(roots):
        is_list = isinstance(value, list | tuple) and len(value) >= _MIN_EXAMPLES
        if isinstance(value, str | bytes | os.PathLike):
            parts += _of_path(os.fsdecode(value), outputs)
        elif is_list or isinstance(value, np.ndarray) or python_objects.is_table(value):
            parts.append(python_objects.Contents(value).fingerprint)
    return parts


def _of_path(path: str, outputs: Sequence[str]) -> Iterator[object]:
    if not path or len(path) > _MAX_PATH or "://" in path:
        return
    paths = [path]
    if os.path.isdir(path):
        folder = os.path.realpath(path)
        if any(os.path.commonpath([folder, one]) == folder for one in outputs):
            return
        listed = list(itertools.islice(_files_in(folder), _MAX_LISTED))
        paths = input_code.sampled(listed)
        yield len(listed)
    yield from (tuple(sample) for sample in map(file_samples.sample, paths) if sample)


def _files_in(folder: str) -> Iterator[str]:
    for parent, folders, names in os.walk(folder):
        folders[:] = sorted(name for name in folders if not name.startswith((".", "__")))
        yield from (os.path.join(parent, name) for name in sorted(names) if not name.startswith("."))
