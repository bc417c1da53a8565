"""Finds the runs that release 0.6.0 has left on this host, in one copy for each directory."""

from __future__ import annotations

import json
import os
import pathlib
import re
import shutil
import socket
from collections.abc import Collection

from tfdist_ext._src.cluster import environment
from tfdist_ext._src.tools.launch.project import entries


def key_of(root: pathlib.Path) -> str:
    """Returns the name that a directory of this launcher had on the hosts."""
    origin = f"{socket.gethostname()}:{root}".encode(errors="replace")
    return f"{re.sub(r'[^A-Za-z0-9_-]', '_', root.name)[:40]}-{entries.digest([origin])[:8]}"


def adopt(key: str, checkpoints: str | None, contents: Collection[str], directory: pathlib.Path) -> list[str]:
    """Creates a run's working directory with what jobs have written to the old copy, and returns notes.

    The old copy stays as it is. Each of its runs is adopted once, so that a removed run does not return.

    Args:
        key: The result of `key_of` on the launcher's host.
        checkpoints: The value of `--checkpoints`.
        contents: The digests of the project's files, by which the copy of another launcher's host is recognized.
        directory: The working directory, which does not exist yet.

    Raises:
        ValueError: A copy has these checkpoints, but may be that of another project.
    """
    cache = pathlib.Path(environment.variable("XDG_CACHE_HOME") or os.path.expanduser("~/.cache"))
    own = cache / "tfdist_ext/copies" / key
    run = checkpoints if checkpoints and not os.path.isabs(checkpoints) and "://" not in checkpoints else ""
    mark = f"adopted-{entries.digest([json.dumps(checkpoints).encode()])[:8]}"
    namesakes = [own] if (own / run).is_dir() else sorted(own.parent.glob(key[:-8] + "[0-9a-f]" * 8))
    found = [one for one in namesakes if (one / run).is_dir() and not (_state(one) / mark).exists()]
    if len(found) != 1 or not (found == [own] or set(_sent(found[0]).values()).intersection(contents)):
        if found and run:
            raise ValueError(
                f"has {run} of an earlier release in {', '.join(map(str, found))}, which may be another project's. To "
                f"continue that run, move it to {own / run}. Otherwise, pass another --checkpoints"
            )
        return []
    copy, sent, draft = found[0], _sent(found[0]), directory.with_name(entries.TEMPORARY)

    def skipped(folder: str, names: list[str]) -> list[str]:
        return [name for name in names if not _is_output(pathlib.Path(folder, name), copy, sent, run)]

    shutil.rmtree(draft, ignore_errors=True)
    shutil.copytree(copy, draft, symlinks=True, ignore=skipped)
    if run and not entries.is_inside(run):
        shutil.copytree(copy / run, draft / run, dirs_exist_ok=True)
    draft.rename(directory)
    _state(copy).mkdir(exist_ok=True)
    (_state(copy) / mark).touch()
    return [f"continues with a copy of the files that an earlier release has left in {copy}"]


def _sent(copy: pathlib.Path) -> dict[str, str]:
    """Returns the digests of the files that the launcher had sent."""
    index = _state(copy) / "index.json"
    return dict(json.loads(index.read_bytes())) if index.exists() else {}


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
