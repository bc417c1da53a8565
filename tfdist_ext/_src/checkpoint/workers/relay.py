"""Copies checkpoint files between workers that share no directory, in messages of bounded size."""

from __future__ import annotations

import os
from collections.abc import Collection, Mapping

from tfdist_ext._src.checkpoint.workers.participants import Participants

_CHUNK_BYTES = 4 << 20


def file_sizes(folder: str) -> dict[str, int]:
    """Returns the size of each file in a folder."""
    return {name: os.path.getsize(os.path.join(folder, name)) for name in os.listdir(folder)}


def copy_files(
    participants: Participants,
    sizes: Mapping[str, int],
    folder: str,
    *,
    source: int,
    targets: Collection[int],
    stream: str,
) -> None:
    """Copies files from the `folder` of worker `source` to the `folder` of each of `targets`.

    Runs on: every worker, with the same arguments except `folder`.

    Raises:
        OSError: This worker could not read or write. It is raised after the last message, so no worker is left waiting.
    """
    failure = None
    for name, size in sorted(sizes.items()):
        # Names come from another worker, and must stay within the folder.
        path = os.path.join(folder, *(part for part in name.split("/") if part != ".."))
        for offset in range(0, size or 1, _CHUNK_BYTES):
            chunk = b""
            if participants.index == source and failure is None:
                try:
                    with open(path, "rb") as read:
                        read.seek(offset)
                        chunk = read.read(_CHUNK_BYTES)
                except OSError as error:
                    failure = error
            chunk = participants.send(chunk, source, targets, stream=stream)
            if participants.index in targets and failure is None:
                try:
                    if len(chunk) != min(_CHUNK_BYTES, size - offset):
                        raise OSError(f"{participants.task_names[source]} could not read {name}.")
                    if "/" in name:
                        os.makedirs(os.path.dirname(path), exist_ok=True)
                    with open(path, "ab") as write:
                        write.write(chunk)
                except OSError as error:
                    failure = error
    if failure is not None:
        raise failure
