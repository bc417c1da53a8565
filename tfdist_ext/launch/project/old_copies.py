"""Finds the runs that release 0.6.0 has left on this host, in one copy for each directory."""

from __future__ import annotations

import json
import os
import pathlib
import re
import shutil
import socket

from tfdist_ext.cluster import environment
from tfdist_ext.launch.project import entries


def key_of(root: pathlib.Path) -> str:
    """Returns the name that a directory of this launcher had on the hosts."""
    origin = f"{socket.gethostname()}:{root}".encode(errors="replace")
    return f"{re.sub(r'[^A-Za-z0-9_-]', '_', root.name)[:40]}-{entries.digest([origin])[:8]}"


def adopt(key: str, checkpoints: str | None, directory: pathlib.Path) -> list[str]:
    """Fills a new working directory with what jobs have written to the old copy, and returns notes.

    The old copy stays as it is. Each of its runs is adopted once, so that a removed run does not return.

    Args:
        key: The result of `key_of` on the launcher's host.
        checkpoints: The value of `--checkpoints`. With it, the copy of another launcher's host is found too.
        directory: The working directory.

    Raises:
        ValueError: Several copies have the run.
    """
    cache = pathlib.Path(environment.variable("XDG_CACHE_HOME") or os.path.expanduser("~/.cache"))
    own = cache / "tfdist_ext/copies" / key
    is_relative = checkpoints is not None and not os.path.isabs(checkpoints) and "://" not in checkpoints
    run = checkpoints if checkpoints and is_relative else ""
    found = [own] if (own / run).is_dir() else []
    if run and not found:
        found = [
            one for one in sorted(own.parent.glob(f"{key[:-8]}{'[0-9a-f]' * 8}")) if (one / run).is_dir()
        ]
    mark = f"adopted-{entries.digest([json.dumps(checkpoints).encode()])[:8]}"
    if not (found := [one for one in found if not (_state(one) / mark).exists()]):
        return []
    if len(found) > 1:
        raise ValueError(
            f"has {run} in several copies of an earlier release: {', '.join(map(str, found))}. Rename it in all but one"
        )
    (copy,) = found
    index = _state(copy) / "index.json"
    sent = json.loads(index.read_bytes()) if index.exists() else {}

    def skipped(folder: str, names: list[str]) -> list[str]:
        paths = {name: pathlib.Path(folder, name) for name in names}
        return [name for name, path in paths.items() if not _is_output(path, copy, sent, run)]

    shutil.rmtree(directory, ignore_errors=True)  # Left by an interrupted attempt.
    shutil.copytree(copy, directory, symlinks=True, ignore=skipped)
    if run and not entries.is_inside(run):
        shutil.copytree(copy / run, directory / run, dirs_exist_ok=True)
    _state(copy).mkdir(exist_ok=True)
    (_state(copy) / mark).touch()
    return [f"continues with a copy of the files that an earlier release has left in {copy}"]


def _state(copy: pathlib.Path) -> pathlib.Path:
    return copy.with_name(f"{copy.name}.state")


def _is_output(path: pathlib.Path, copy: pathlib.Path, sent: dict[str, str], run: str) -> bool:
    name = str(path.relative_to(copy))
    if path.is_symlink():
        return name not in sent
    if path.is_dir():
        is_other_run = name != run and (path / "seed.json").exists()
        return not is_other_run and path.name != "__pycache__"
    if name not in sent:
        return path.is_file()
    return sent[name] != entries.digest(entries.chunks(path, path.stat().st_size))
