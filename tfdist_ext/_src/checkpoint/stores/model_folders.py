"""Finds the models in the directory of `tfdist-ext train --checkpoints`."""

from __future__ import annotations

import os

from tfdist_ext._src.base import errors
from tfdist_ext._src.checkpoint.format import layout
from tfdist_ext._src.checkpoint.format.directory import Directory
from tfdist_ext._src.checkpoint.stores.object_store import FsspecStore
from tfdist_ext._src.checkpoint.stores.opening import open_directory


def names_in(directory: Directory) -> list[str]:
    """Returns the names of the models' subdirectories, in order."""
    if directory.is_local:
        return layout.model_folders(os.listdir(directory.path) if os.path.isdir(directory.path) else [])
    return layout.model_folders(name.partition("/")[0] for name in FsspecStore(directory.path).sizes())


def only_name(directory: Directory) -> str:
    """Returns the subdirectory to read; an empty string if there is none, or if the directory has checkpoints itself.

    Raises:
        CheckpointError: The directory cannot be read, or has several models.
    """
    names = [] if directory.records() else names_in(directory)
    if len(names) > 1:
        raise errors.CheckpointError(
            f"{directory.path} holds the checkpoints of several models, numbered in the order of their first `fit`: "
            f"{', '.join(names)}. Pass the subdirectory of one, such as {directory.path}/{names[-1]}.",
            path=directory.path,
        )
    return "".join(names)


def open_to_read(path: str | os.PathLike[str]) -> Directory:
    """Opens a directory of checkpoints, or the subdirectory of its only model."""
    directory = open_directory(path)
    return open_directory(f"{directory.path}/{name}") if (name := only_name(directory)) else directory
