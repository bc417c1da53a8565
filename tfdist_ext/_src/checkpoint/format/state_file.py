"""The file `checkpoint`, through which `tf.train.latest_checkpoint` finds the newest full checkpoint.

It is replaced after a commit and before its checkpoint is deleted. Restores use it only to notice a lost run. It has no
`all_model_checkpoint_paths`, because a `tf.train.CheckpointManager` may delete those. A file that another program wrote
is never changed.
"""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Iterable

from tfdist_ext._src.checkpoint.format.file_system import FileSystem
from tfdist_ext._src.checkpoint.format.manifest import CheckpointRecord, newest_first

NAME = "checkpoint"
_TEMPORARY_NAME = ".checkpoint.new"
_OURS = re.compile(rb'model_checkpoint_path: "(checkpoint-\d+-\w+)/state"\n')


def target_of(text: bytes | None) -> str | None:
    """Returns the checkpoint that a state file names, or None unless this package wrote it."""
    match = _OURS.fullmatch(text or b"")
    return match[1].decode() if match else None


def updated(
    text: bytes | None, records: Callable[[], Iterable[CheckpointRecord]], without: str | None
) -> bytes | None:
    """Returns the content that the file must have; None stands for no file.

    Args:
        text: The current content.
        records: Lists the committed checkpoints.
        without: The name of a checkpoint that is about to be removed. A file that names another one stays.
    """
    target = target_of(text)
    if (text is not None and target is None) or without not in (None, target):
        return text
    if not (found := list(records())) and without is None:
        return text  # The only trace of a run whose checkpoints are lost.
    for record in newest_first(found):
        assert record.manifest is not None
        has_variables = any(file.name == "state.index" for file in record.manifest.files)
        if has_variables and not record.bases and record.name != without:
            return f'model_checkpoint_path: "{record.name}/state"\n'.encode()
    return None


def write(file_system: FileSystem, directory: str, text: bytes | None) -> None:
    """Replaces or removes a local file atomically and durably."""
    path, temporary = os.path.join(directory, NAME), os.path.join(directory, _TEMPORARY_NAME)
    if text is None:
        file_system.remove(path)
    else:
        file_system.write(temporary, text)
        file_system.fsync_file(temporary)
        file_system.replace(temporary, path)
    file_system.fsync_folder(directory)
