"""Gives a joining worker the model files that the callbacks have saved without it."""

from __future__ import annotations

import json
import os
import tempfile

from tfdist_ext._src.checkpoint.format.saved_state import SavedFile
from tfdist_ext._src.checkpoint.state.callback_states import CallbackStates
from tfdist_ext._src.collectives.process_group import ProcessGroup

_CHUNK_BYTES = 4 << 20


def send(callbacks: CallbackStates, group: ProcessGroup) -> None:
    """Runs on the leader, which is the group's first task."""
    records, contents = callbacks.files.capture()
    _gather(group, json.dumps(records).encode())
    for name in _wanted(group, []):
        offset, descriptor = 0, contents[name].fileno()  # A save may be reading the same file.
        while chunk := _gather(group, os.pread(descriptor, _CHUNK_BYTES, offset))[0]:
            offset += len(chunk)


def receive(callbacks: CallbackStates, group: ProcessGroup) -> None:
    """Runs on the new members."""
    saved = [SavedFile(**one) for one in json.loads(_gather(group, b"")[0])]
    with tempfile.TemporaryDirectory() as folder:
        for name in _wanted(group, callbacks.files.lacking(saved)):
            with open(os.path.join(folder, os.path.basename(name)), "wb") as file:
                while chunk := _gather(group, b"")[0]:
                    file.write(chunk)
        callbacks.files.put_back(saved, folder, callbacks.locate, warns=False)


def _wanted(group: ProcessGroup, own: list[str]) -> list[str]:
    return sorted({name for one in _gather(group, json.dumps(own).encode()) for name in json.loads(one)})


def _gather(group: ProcessGroup, content: bytes) -> list[bytes]:
    return group.all_gather_bytes(content, name="elastic/files")
