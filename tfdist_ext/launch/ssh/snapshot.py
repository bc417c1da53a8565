"""Lists the files of the working directory that `--copy` sends."""

from __future__ import annotations

import collections
import contextlib
import dataclasses
import hashlib
import os
import pathlib
import shutil
import stat
import subprocess
import tempfile
from collections.abc import Collection, Iterator
from typing import Any

MAX_BYTES = 512 << 20
MAX_FILES = 20_000
_NEVER = frozenset([".git", ".hg", ".svn", "__pycache__", ".ipynb_checkpoints"])
_MARKS_AN_ENVIRONMENT = ("pyvenv.cfg", "conda-meta")
_MARKER = ".tfdist_ext-launch-"
_CHUNK_BYTES = 1 << 20
_GIT_SECONDS = 120

# "content" identifies what is at a path: a digest, "-> TARGET" for a link, or "directory". Files also have "size"
# and "is_executable".
Entry = dict[str, Any]
DIRECTORY, LINK = "directory", "-> "


@dataclasses.dataclass(frozen=True)
class Snapshot:
    """The working directory at the start of a job.

    Attributes:
        root: The directory.
        entries: Its contents by relative path, with directories before what they contain.
    """

    root: pathlib.Path
    entries: dict[str, Entry]

    @classmethod
    def of(cls, root: pathlib.Path, excluded: Collection[pathlib.Path] = ()) -> Snapshot:
        """Reads a directory, except for `excluded` paths, Python environments and what Git ignores.

        Raises:
            ValueError: The directory is too large, or Git cannot tell what is ignored.
            OSError: A file cannot be read.
        """
        sizes: collections.Counter[str] = collections.Counter()
        paths, total = [], 0
        for path, status in _walk(root, {*excluded, *_ignored(root)}):
            paths.append(path)
            size = status.st_size if stat.S_ISREG(status.st_mode) else 0
            sizes[path.relative_to(root).parts[0]] += size
            total += size
            if total > MAX_BYTES or len(paths) > MAX_FILES:
                raise ValueError(_too_large(root, paths, sizes))
        return cls(root, {str(path.relative_to(root)): _entry(path, root) for path in paths})

    def chunks(self, name: str) -> Iterator[bytes]:
        """Yields a file up to the size that it had, so that a growing log does not fail the copy."""
        return _chunks(self.root / name, self.entries[name]["size"])


@contextlib.contextmanager
def marker(root: pathlib.Path) -> Iterator[str | None]:
    """Yields the path of a temporary file in a directory, or None if it is read-only.

    A host that sees the file shares the directory. Attributes would not show that, because cloned disks have the same.
    """
    with contextlib.ExitStack() as stack:
        try:
            name = stack.enter_context(tempfile.NamedTemporaryFile(prefix=_MARKER, dir=root)).name
        except OSError:
            name = None
        yield name


def content_of(path: pathlib.Path, size: int | None = None) -> str | None:
    """Returns the "content" of what is at a path, or None if nothing is. Reads at most `size` bytes."""
    if path.is_symlink():
        return LINK + os.readlink(path)
    if not path.is_file():
        return DIRECTORY if path.is_dir() else "other" if path.exists() else None
    digest = hashlib.sha256()
    for chunk in _chunks(path, path.stat().st_size if size is None else size):
        digest.update(chunk)
    return digest.hexdigest()


def _chunks(path: pathlib.Path, size: int) -> Iterator[bytes]:
    with path.open("rb") as file:
        while chunk := file.read(min(_CHUNK_BYTES, size - file.tell())):
            yield chunk


def _entry(path: pathlib.Path, root: pathlib.Path) -> Entry:
    status = path.lstat()
    if stat.S_ISLNK(status.st_mode):
        target = os.path.realpath(path)
        is_inside = pathlib.Path(target).is_relative_to(root)
        return {"content": LINK + (os.path.relpath(target, path.parent) if is_inside else target)}
    if stat.S_ISDIR(status.st_mode):
        return {"content": DIRECTORY}
    return {
        "content": content_of(path, status.st_size),
        "size": status.st_size,
        "is_executable": bool(status.st_mode & stat.S_IXUSR),
    }


def _walk(folder: pathlib.Path, skipped: set[pathlib.Path]) -> Iterator[tuple[pathlib.Path, os.stat_result]]:
    for path in sorted(folder.iterdir()):
        if path.name in _NEVER or path in skipped or path.name.startswith(_MARKER):
            continue
        status = path.lstat()
        if stat.S_ISREG(status.st_mode) or stat.S_ISLNK(status.st_mode):
            yield path, status
        elif stat.S_ISDIR(status.st_mode) and not any(
            (path / name).exists() for name in _MARKS_AN_ENVIRONMENT
        ):
            yield path, status
            has_own_rules = (path / ".git").exists() or (
                (path / ".gitignore").exists() and not shutil.which("git")
            )
            yield from _walk(path, skipped | _ignored(path) if has_own_rules else skipped)


def _ignored(folder: pathlib.Path) -> set[pathlib.Path]:
    """Returns the paths that Git ignores. Outside a repository, `.gitignore` files still apply."""
    if not shutil.which("git"):
        if (folder / ".gitignore").exists() or (folder / ".git").exists():
            raise ValueError(f"--copy needs Git to find the ignored files of {folder}. Install git")
        return set()
    listing = ["ls-files", "-z", "--others", "--ignored", "--exclude-standard", "--directory"]
    is_in_repository = any((one / ".git").exists() for one in (folder, *folder.parents))
    if is_in_repository and not _git(folder, "check-ignore", ".", codes=(0, 1)):
        output = _git(folder, *listing)
    else:
        with tempfile.TemporaryDirectory(prefix="tfdist_ext-") as empty:
            _git(folder, "init", "--quiet", "--bare", empty)
            output = _git(folder, f"--git-dir={empty}", "--work-tree=.", *listing)
    names = [os.fsdecode(name) for name in output.split(b"\0") if name]
    # Git also lists a directory that only contains ignored files, followed by those. The script may write to it.
    parents = {parent for name in names for parent in (folder / name).parents}
    return {folder / name for name in names} - parents


def _git(folder: pathlib.Path, *arguments: str, codes: Collection[int] = (0,)) -> bytes:
    try:
        done = subprocess.run(
            ["git", *arguments],
            cwd=folder,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            timeout=_GIT_SECONDS,
        )
    except subprocess.TimeoutExpired:
        raise ValueError(f"--copy timed out while Git listed {folder}. Use a smaller directory") from None
    if done.returncode not in codes:
        reason = done.stderr.decode(errors="replace").strip()
        raise ValueError(f"--copy cannot find the ignored files of {folder}: {reason}")
    return done.stdout


def _too_large(root: pathlib.Path, paths: list[pathlib.Path], sizes: collections.Counter[str]) -> str:
    if len(paths) > MAX_FILES:
        counts = collections.Counter(path.relative_to(root).parts[0] for path in paths)
        largest = [f"{name} ({count:,} files)" for name, count in counts.most_common(3)]
    else:
        largest = [f"{name} ({size / 2**20:,.0f} MiB)" for name, size in sizes.most_common(3)]
    return (
        f"--copy sends at most {MAX_BYTES >> 20} MiB in {MAX_FILES:,} files, and {root} has more, including "
        f"{', '.join(largest)}. List what the hosts do not need in .gitignore, and read large data from an absolute "
        "path or a URL"
    )
