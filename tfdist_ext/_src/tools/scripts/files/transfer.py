"""Sends the kept versions of a turn to workers that share the files, but not the temporary directory."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable

from tfdist_ext._src.tools.scripts.files.recording import Record
from tfdist_ext._src.tools.scripts.files.view import View

_CHUNK_BYTES = 16 << 20


def needed_elsewhere(view: View, record: Record) -> dict[str, int]:
    """Returns the size of each version of this worker's record that must be sent."""
    disks = view.disks
    others = set(disks.groups[disks.rank :]) - {disks.groups[disks.rank]}
    kept = {name for name, path in record["versions"].items() if path == "" and others}
    is_shared: dict[str, bool] = {}
    for key, outcomes in record["calls"].items() if kept else ():
        for name in kept.intersection(one.get("version") for one in outcomes if one):
            path = os.path.realpath(key.split(" ", 2)[2])
            is_shared[name] = is_shared.get(name) or any(disks.may_share(rank, path) for rank in others)
    return {
        name: os.path.getsize(f"{record['directory']}/{name}") for name in kept if is_shared.get(name, True)
    }


def distribute(
    view: View, rank: int, record: Record, sizes: dict[str, int], broadcast: Callable[[bytes], bytes]
) -> None:
    """Runs on every worker, and points the record of worker `rank` to the local copies."""
    disks = view.disks
    sends, receives = disks.rank == rank, disks.rank > rank and disks.groups[disks.rank] != disks.groups[rank]
    if sizes and receives:
        record["directory"] = view.scratch.directory(f"turn/from-{rank}")
    for name, size in sizes.items():
        path = f"{record['directory']}/{os.path.basename(name)}"
        with open(path, "rb" if sends else "wb") if sends or receives else contextlib.nullcontext() as file:
            for _ in range(0, size, _CHUNK_BYTES):
                chunk = broadcast(file.read(_CHUNK_BYTES) if file and sends else b"")
                if file and receives:
                    file.write(chunk)
