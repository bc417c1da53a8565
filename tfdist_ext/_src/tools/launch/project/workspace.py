"""The working directory of a run on a host. It has the snapshot of the current job, and what jobs have written.

Successive jobs of a run use the same directory, as they would on one machine, so a script finds its earlier output. An
index records which files the launcher has, and so tells a job's results from its snapshot.
"""

from __future__ import annotations

import contextlib
import functools
import importlib.util
import os
import pathlib
import re
import shutil
import stat
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

from tfdist_ext._src.tools.launch.project import entries, state
from tfdist_ext._src.tools.launch.project.entries import Entry, Kind
from tfdist_ext._src.tools.launch.project.store import Store

# The names of `checkpoint/format/layout.py`, whose import needs TensorFlow.
_CHECKPOINT = re.compile(r"(checkpoint|\.draft|\.deleted|not-finite)-\d{10,}-[0-9A-Za-z]+")
_MODEL = re.compile(r"model-\d+(-[a-z]+-\d+)?")
_BESIDE_CHECKPOINTS = re.compile(rf"(^|/)(checkpoint|seed\.json|\.owner[^/]*|{_MODEL.pattern}/model\.json)$")


class Result(NamedTuple):
    """A file or link that a job has written.

    Attributes:
        entry: What it is. The content of a file is empty until it has been fetched.
        stamp: Its size and time.
        bases: The contents that the job started from, and so may replace.
        is_fetched: Whether a launcher has it.
    """

    entry: Entry
    stamp: str
    bases: list[str]
    is_fetched: bool

    @classmethod
    def from_plain(cls, fields: list[Any]) -> Result:
        """Reverses the encoding as JSON."""
        return cls(Entry(*fields[0]), *fields[1:])


class _Known(NamedTuple):
    """A path that a launcher has, with the stamp of this host's version, and the job that wrote it, if any."""

    entry: Entry
    stamp: str
    job: str | None


class Workspace:
    """A run's directory and its index. Hold `state.locked(folder)` while using it.

    Args:
        folder: The folder of the run.
        directory: The working directory in it.
        checkpoints: The normalized value of `--checkpoints`, or None.

    Attributes:
        job: The job whose snapshot the directory has, or None.
    """

    def __init__(self, folder: pathlib.Path, directory: pathlib.Path, checkpoints: str | None):
        self._file, self._root, self._checkpoints = folder / "index.json", str(directory), checkpoints
        self._index = index = state.read(self._file)
        self.job: str | None = index.get("job")
        # The stamps of the results that earlier jobs had left unfetched.
        self._inherited: dict[str, str] = index.get("inherited", {})

    @functools.cached_property
    def _known(self) -> dict[str, _Known]:
        return {name: _Known(Entry(*one[0]), *one[1:]) for name, one in self._index.pop("known", {}).items()}

    def update(
        self,
        job: str,
        wanted: Mapping[str, Entry],
        store: Store,
        at_home: Mapping[str, str | None],
        *,
        resumes: bool,
    ) -> list[str]:
        """Replaces the previous snapshot. Unfetched results may be replaced too, so keep a copy of them first.

        Args:
            job: The new job.
            wanted: Its snapshot.
            store: Has the contents.
            at_home: See `Ledger.fate_of_results`. What the user has deleted or changed there is removed here.
            resumes: Whether the previous job was interrupted. Its changes to the project's files then stay.

        Returns:
            The files of the snapshot that keep such changes.
        """
        os.makedirs(self._root, exist_ok=True)
        present = {name: entries.stamp(status) for name, status in self._scan(with_checkpoints=True).items()}
        try:
            self._remove_outdated(present, wanted, at_home)
            for name, entry in wanted.items():
                self._place(name, entry, store, present, resumes)
            self._inherited = {
                name: stamp for name, stamp in present.items() if not self._is_known(name, stamp)
            }
            self.job = job
        finally:
            self._save()
        return [name for name in self._inherited if name in wanted]

    def results(self, snapshot: Mapping[str, Entry], *, with_checkpoints: bool = False) -> dict[str, Result]:
        """Returns what the current job has written, and what earlier ones have left unfetched."""
        found = {}
        for name, status in self._scan(with_checkpoints).items():
            known, stamp = self._known.get(name), entries.stamp(status)
            bases = [
                one.content for one in (known and known.entry, snapshot.get(name)) if one and one.content
            ]
            if known is None or known.stamp != stamp:
                found[name] = Result(self._describe(name, status), stamp, bases, is_fetched=False)
            elif known.job == self.job:
                found[name] = Result(known.entry, stamp, bases, is_fetched=True)
        return found

    def own_results(self, snapshot: Mapping[str, Entry]) -> dict[str, Result]:
        """Like `results`, without those of earlier jobs."""
        found = self.results(snapshot).items()
        return {name: one for name, one in found if one.is_fetched or self._inherited.get(name) != one.stamp}

    def removed(self) -> dict[str, str]:
        """Returns the contents of the files that the launcher has and the job has removed, other than checkpoints."""
        return {
            name: known.entry.content
            for name, known in self._known.items()
            if known.entry.is_file
            and not os.path.lexists(f"{self._root}/{name}")
            and not any(map(_CHECKPOINT.fullmatch, name.split("/")))
        }

    def has_checkpoints(self) -> bool:
        """Returns whether the directory itself holds any."""
        everything = self._scan(with_checkpoints=True)
        return any(
            stat.S_ISREG(everything[name].st_mode) for name in everything.keys() - self._scan(False).keys()
        )

    def mark_fetched(self, results: Mapping[str, Result]) -> None:
        """Notes that a launcher has these versions."""
        self._known.update({name: _Known(one.entry, one.stamp, self.job) for name, one in results.items()})
        self._save()

    def _remove_outdated(
        self, present: dict[str, str], wanted: Mapping[str, Entry], at_home: Mapping[str, str | None]
    ) -> None:
        outdated, deleted_folders = set[str](), set[str]()
        for name in self._known.keys() - wanted.keys():
            known = self._known[name]
            # The user may have made Git ignore a result.
            is_result = known.job is not None or name in at_home
            if (
                is_result
                and at_home.get(name, known.entry.content) == known.entry.content
                and name in present
            ):
                self._known[name] = _Known(known.entry, known.stamp, known.job or "")
                continue
            deleted_folders.update(one for one in entries.parents(name) if at_home.get(one, "") is None)
            if known.entry.kind == Kind.DIRECTORY or present.get(name) == known.stamp:
                outdated.add(name)
            del self._known[name]
        if deleted_folders:
            outdated.update(name for name in present if not deleted_folders.isdisjoint(entries.parents(name)))
        files = outdated & self._scan(with_checkpoints=False).keys() if outdated else set()
        for name in files - wanted.keys():
            os.unlink(f"{self._root}/{name}")
            del present[name]
        folders = {one for name in outdated for one in (name, *entries.parents(name))} - files - wanted.keys()
        for name in sorted(folders, reverse=True):
            # A link may have replaced a directory.
            if not any(one in present for one in (name, *entries.parents(name))):
                shutil.rmtree(f"{self._root}/{name}/__pycache__", ignore_errors=True)
                with contextlib.suppress(OSError):
                    os.rmdir(f"{self._root}/{name}")

    def _place(self, name: str, entry: Entry, store: Store, present: dict[str, str], resumes: bool) -> None:
        path, known = f"{self._root}/{name}", self._known.get(name)
        if name in present:
            if known == (entry, present[name], None):
                return
            is_changed = known and known.entry.content == entry.content and known.stamp != present[name]
            if is_changed and resumes and entry.is_file:
                return
            os.unlink(path)
            del present[name]
            if name.endswith(".py"):  # Python's cache would miss an edit that keeps the size and the second.
                pathlib.Path(importlib.util.cache_from_source(path)).unlink(missing_ok=True)
        if entry.kind != Kind.DIRECTORY:
            if os.path.isdir(path):
                self._remove_directory(name, present)
            store.place(entry, path)
            present[name] = entries.stamp(os.lstat(path))
        elif not os.path.isdir(path):
            store.place(entry, path)
        self._known[name] = _Known(entry, present.get(name, ""), None)

    def _remove_directory(self, name: str, present: dict[str, str]) -> None:
        inside = [one for one in present if one.startswith(f"{name}/")]
        if not self._scan(with_checkpoints=False).keys() >= set(inside):
            raise ValueError(
                f"has checkpoints in {self._root}/{name}, but the project has a file there. Rename the file"
            )
        shutil.rmtree(f"{self._root}/{name}")
        for one in inside:
            del present[one]

    def _is_known(self, name: str, stamp: str) -> bool:
        return name in self._known and self._known[name].stamp == stamp

    def _describe(self, name: str, status: os.stat_result) -> Entry:
        if not stat.S_ISLNK(status.st_mode):
            return Entry(Kind.EXECUTABLE if status.st_mode & stat.S_IXUSR else Kind.FILE, "", status.st_size)
        target = os.readlink(path := f"{self._root}/{name}")
        is_inside = pathlib.PurePath(target).is_relative_to(os.path.realpath(self._root))
        return Entry(
            Kind.LINK,
            os.path.relpath(target, os.path.realpath(os.path.dirname(path))) if is_inside else target,
        )

    def _scan(self, with_checkpoints: bool) -> dict[str, os.stat_result]:
        """Returns the files and links of the directory, without following links."""

        def visit(prefix: str, holds_checkpoints: bool) -> Iterator[tuple[str, os.stat_result]]:
            if not os.access(folder := f"{self._root}/{prefix}", os.R_OK | os.W_OK | os.X_OK):
                os.chmod(
                    folder, 0o700
                )  # A job has protected it, but the next must be able to replace its files.
            children = entries.children(folder, is_top=not prefix)
            if not with_checkpoints:
                holds_checkpoints |= prefix[:-1] == self._checkpoints or any(
                    map(_marks_checkpoints, children)
                )
            for child in children:
                name = prefix + child.name
                if holds_checkpoints and (_marks_checkpoints(child) or _BESIDE_CHECKPOINTS.search(name)):
                    continue
                if child.is_dir(follow_symlinks=False):
                    yield from visit(f"{name}/", holds_checkpoints and bool(_MODEL.fullmatch(child.name)))
                elif name != self._checkpoints and (child.is_symlink() or child.is_file()):
                    yield name, child.stat(follow_symlinks=False)

        return dict(visit("", False)) if os.path.isdir(self._root) else {}

    def _save(self) -> None:
        state.write(self._file, {"job": self.job, "known": self._known, "inherited": self._inherited})


def _marks_checkpoints(child: os.DirEntry[str]) -> bool:
    # JetBrains' editors have a directory of that name.
    return bool(_CHECKPOINT.fullmatch(child.name)) or (child.name == ".run" and child.is_file())
