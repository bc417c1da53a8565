"""The user's state directory, which holds what jobs leave on a host.

files/DIGEST    the contents of all snapshots, each once; see `store.py`
jobs/ID/        the record and the output of a job; see `records.py`
runs/NAME/      the working directory of a run, with its checkpoints; see `runs.py`
directories/    what the launcher remembers of its own directories; see `ledger.py`
python          the interpreter of the latest job, with which `tfdist-ext jobs` reaches this host
"""

from __future__ import annotations

import contextlib
import json
import os
import pathlib
import secrets
from collections.abc import Mapping
from typing import Any

from tfdist_ext._src.base import format_versions
from tfdist_ext._src.cluster import environment
from tfdist_ext._src.cluster.host import file_locks

# As a word of the shell.
LATEST_PYTHON = '"$(cat "${XDG_STATE_HOME:-$HOME/.local/state}/tfdist-ext/python" 2>/dev/null)"'
_FORMAT = 1


def path(*parts: str) -> pathlib.Path:
    """Returns a path in the state directory, which only this user can read."""
    base = environment.variable("XDG_STATE_HOME") or os.path.expanduser("~/.local/state")
    return pathlib.Path(base, "tfdist-ext", *parts)


def locked(folder: pathlib.Path | None = None) -> contextlib.AbstractContextManager[bool]:
    """Excludes other processes from a folder, by default from the lists of jobs and runs. Hosts may share them."""
    path().mkdir(0o700, parents=True, exist_ok=True)
    return file_locks.locked(str((folder or path()) / "lock"))


def read(file: pathlib.Path) -> dict[str, Any]:
    """Returns a document, or an empty one if there is no such file.

    Raises:
        ValueError: It is damaged, or from a later release.
    """
    try:
        document = json.loads(file.read_bytes())
    except FileNotFoundError:
        return {}
    except ValueError as error:
        raise ValueError(f"{file} is damaged ({error}). Delete it") from None
    format_versions.check(document, _FORMAT, str(file))
    document.pop(format_versions.KEY, None)
    return dict(document)


def write(file: pathlib.Path, document: Mapping[str, Any]) -> None:
    """Replaces a document atomically."""
    draft = file.with_name(f".{secrets.token_hex(8)}")
    with draft.open("w") as stream:
        stream.write(json.dumps({format_versions.KEY: _FORMAT, **document}))
        stream.flush()
        os.fsync(stream.fileno())
    draft.replace(file)
