"""Keeps a checkpoint readable while the job that wrote it deletes it. Its directory is not changed."""

from __future__ import annotations

import contextlib
import dataclasses
import os
import pathlib
import shutil
import tempfile
from collections.abc import Iterator

from tfdist_ext._src.base import json_input
from tfdist_ext._src.checkpoint.format.manifest import FILE_NAME, CheckpointRecord, Manifest

_DESCRIPTORS = "/proc/self/fd"


@contextlib.contextmanager
def held(record: CheckpointRecord, copies: pathlib.Path | None = None) -> Iterator[CheckpointRecord]:
    """Yields the checkpoint at a private path, or at its own if its files cannot be held.

    TensorFlow opens a file by name for each read, so the private folder has symbolic links to open descriptors. They
    are valid only in this process, and do not protect against a deletion by another NFS client.

    Args:
        record: The checkpoint. Those on which it builds are held too.
        copies: A directory in which to hold the files as hard links or copies instead.
    """
    with contextlib.ExitStack() as stack:
        try:
            record = _hold(record, copies, stack)
        except OSError:  # If the checkpoint has been deleted, reading it reports that.
            stack.close()
        yield record


def _hold(
    record: CheckpointRecord, copies: pathlib.Path | None, stack: contextlib.ExitStack
) -> CheckpointRecord:
    path = pathlib.Path(record.path)
    manifest = record.manifest or Manifest.from_json(json_input.read_bytes(path / FILE_NAME))
    folders = [path, *map(path.with_name, manifest.bases)]
    files = [file for folder in folders for file in folder.iterdir()]
    if copies is not None:
        copies.mkdir(parents=True, exist_ok=True)
    elif len(files) + len(os.listdir(_DESCRIPTORS)) > os.sysconf("SC_OPEN_MAX") // 2:
        return record
    private = stack.enter_context(tempfile.TemporaryDirectory(prefix=".checkpoint-", dir=copies))
    for file in files:
        link = pathlib.Path(private, file.parent.name, file.name)
        link.parent.mkdir(exist_ok=True)
        if copies is None:
            link.symlink_to(f"{_DESCRIPTORS}/{stack.enter_context(file.open('rb')).fileno()}")
            continue
        try:
            os.link(file, link)
        except OSError:
            shutil.copyfile(file, link)
    return dataclasses.replace(record, path=os.path.join(private, record.name))
