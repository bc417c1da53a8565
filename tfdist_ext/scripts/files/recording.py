"""Records the calls of the first worker on a disk, and hands their outcomes to the workers that repeat them."""

from __future__ import annotations

import bisect
import collections
import functools
import linecache
import os
import time
from collections.abc import Callable
from typing import TypedDict

from tfdist_ext.scripts.files import paths
from tfdist_ext.scripts.files.call_sites import Site
from tfdist_ext.scripts.files.outcomes import Outcome
from tfdist_ext.scripts.files.scratch import Scratch
from tfdist_ext.scripts.files.versions import Versions

MAX_REPEATED_BYTES = 1 << 30
_NUM_WATCHED = 100


class Record(TypedDict):
    """One worker's turn.

    Attributes:
        calls: The outcomes of the calls with each key, in order. None makes a worker use the present files.
        changed: The paths that have changed since the worker's previous turn.
        versions: The result of `Versions.locate`.
        directory: Contains the kept versions.
    """

    calls: dict[str, list[Outcome | None]]
    changed: list[str]
    versions: dict[str, str | None]
    directory: str


class Recorder:
    """Collects a `Record`.

    Attributes:
        versions: What the turn has read.
    """

    def __init__(self, scratch: Scratch):
        self._scratch, self.versions = scratch, Versions(scratch)
        self._calls = scratch.table("calls")
        self._absences = scratch.table("absences")
        self._changes, self._trees = scratch.table("changes"), scratch.table("changed trees")
        self._unseen = scratch.table("times of unseen effects")
        self._maybe_open: set[str] = set()
        self._last_changed = ""

    def add(self, key: str, outcome: Outcome | None, name: str | None = None) -> str:
        """Adds a call or replaces the one with a name, and returns the name."""
        self._calls.put(name := name or self._scratch.new_name(), [time.monotonic_ns(), key, outcome])
        return name

    def found_absent(self, call: str, path: str, site: Site) -> None:
        """Marks a call that may guard the code that creates a path."""
        # A search for an unused name, or an assertion, needs the original answer.
        is_guard = not linecache.getline(site.file, site.line).lstrip().startswith(("while ", "assert "))
        self._absences.put(call, [path, is_guard])

    def absent_paths(self) -> list[str]:
        """Returns the paths that were most recently found absent."""
        return [path for path, _ in list(self._absences.values())[-_NUM_WATCHED:]]

    def read(self, path: str) -> str | None:
        """See `Versions.read`. A file that is still open for writing can change without another call."""
        if path in self._maybe_open and not paths.is_open(path):
            self._maybe_open.discard(path)
        return self.versions.read(path, is_changing=path in self._maybe_open)

    def changed(self, path: str, *, is_tree: bool = False, is_open: bool = False) -> None:
        """Notes a change of a path, or of anything below it. An empty path stands for unknown ones."""
        self._changes.put(path, now := time.monotonic_ns())
        if is_tree:
            self._trees.put(path, now)
        if is_open:
            self._maybe_open.add(path)
            self._last_changed = path

    def time_of_change(self, path: str) -> int:
        """Returns when a path may last have changed, or 0."""
        trees = (self._trees.get(parent, 0) for parent in paths.lineage(path))
        return max(self._changes.get(path, 0), self._changes.get("", 0), *trees)

    def unseen_effect(self) -> None:
        """Notes something that a repetition would do again, such as a request to a server."""
        self._unseen.put(str(time.monotonic_ns()), None)
        if self._last_changed and paths.is_open(self._last_changed):
            self.changed(self._last_changed)  # The response may be written to it.

    def finish(self) -> Record | None:
        """Ends the turn. Returns None if the present files give every call its outcome."""
        calls, versions = dict(self._calls), self.versions.locate()
        lost = [at for at, _, one in calls.values() if one and versions.get(one.get("version"), "") is None]
        should_skip = self._guard_test(sorted([*map(int, list(self._unseen)), *lost]))
        # Later calls saw the files as they are now.
        last = max([0, *list(self._changes.values()), *lost])
        skipped = set()
        for name, (path, is_guard) in list(self._absences.items()):
            if name in calls and os.path.lexists(path):
                if not is_guard:
                    last = max(last, calls[name][0])
                elif should_skip(path, calls[name][0]):
                    skipped.add(name)
        by_key = collections.defaultdict(list)
        for name, (at, key, outcome) in calls.items():
            last = max(last, at) if outcome and versions.get(outcome.get("version")) == "" else last
            by_key[key].append((at, None if name in skipped else outcome))
        needed = {key: [one for _, one in found] for key, found in by_key.items() if found[0][0] <= last}
        changed = list(self._changes)
        for table in (self._calls, self._absences, self._changes, self._trees, self._unseen):
            table.reset()
        if not (needed or changed):
            return None
        return Record(calls=needed, changed=changed, versions=versions, directory=self.versions.directory)

    def _guard_test(self, unseen: list[int]) -> Callable[[str, int], bool]:
        """Returns a test of whether other workers should find a path that was absent at a time, and skip its creation.

        They should if repeating it would have effects that cannot be prevented, or would be expensive.
        """

        @functools.cache
        def completed_at(path: str) -> int:
            latest = num_bytes = 0
            for file in paths.tree(path):
                at = max(
                    self._changes.get(file, 0), *(self._trees.get(one, 0) for one in paths.lineage(file))
                )
                num_bytes += (paths.stamp(file) or [0])[0]
                if num_bytes > MAX_REPEATED_BYTES or not (at or os.path.isdir(file)):
                    return 0
                latest = max(latest, at)
            return latest

        def should_skip(path: str, absent_at: int) -> bool:
            links = [self._changes.get(one, 0) for one in paths.lineage(path) if os.path.islink(one)]
            end = max([completed_at(os.path.realpath(path)), *links])
            return end < absent_at or bisect.bisect(unseen, absent_at) < bisect.bisect(unseen, end)

        return should_skip


class Replay:
    """The outcomes of a `Record` that this process has not used yet.

    Attributes:
        record: The record.
        changed: Its changed paths.
    """

    def __init__(self, record: Record):
        self.record, self.changed = record, frozenset(record["changed"])
        self._left = {key: outcomes[::-1] for key, outcomes in record["calls"].items()}

    def take(self, key: str, matches: Callable[[Outcome], bool] | None = None) -> Outcome | None:
        """Removes and returns the earliest matching outcome of a key, or returns None."""
        left = self._left.get(key, [])
        for index in reversed(range(len(left))):
            if matches is None or ((outcome := left[index]) is not None and matches(outcome)):
                return left.pop(index)
        return None

    def path_of(self, version: str) -> str | None:
        """Returns where a version is stored, or None if it is lost."""
        path = self.record["versions"].get(version)
        return f"{self.record['directory']}/{version}" if path == "" else path
