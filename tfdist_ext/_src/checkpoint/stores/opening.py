"""Is it a folder, or a place in a store?"""

from __future__ import annotations

import os

from tfdist_ext._src.checkpoint.format.directory import CheckpointDirectory, Directory
from tfdist_ext._src.checkpoint.format.owner_lock import OwnerLock
from tfdist_ext._src.checkpoint.stores.store_directory import StoreDirectory
from tfdist_ext._src.checkpoint.stores.store_lock import StoreLock


def lock_of(directory: str, task: str) -> OwnerLock:
    """Returns the lock of a folder, or of a place in a store.

    Args:
        directory: Path or URL.
        task: Name of this task in its job.
    """
    return StoreLock(directory, task) if "://" in directory else OwnerLock(directory, task)


def open_directory(path: str | os.PathLike[str]) -> Directory:
    """Opens a folder, or a place in a store, with checkpoints.

    Args:
        path: A local or mounted folder, or a URL that `fsspec` knows.
    """
    # A folder keeps its promise of a rename, whatever it is called.
    text = os.fspath(path).removeprefix("file://").removeprefix("local://")
    return StoreDirectory(text) if "://" in text else CheckpointDirectory(text)
