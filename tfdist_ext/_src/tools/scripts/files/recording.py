"""Records the calls of the first worker on a disk, and hands their outcomes to the workers that repeat them."""

from __future__ import annotations

import bisect
import collections
import functools
import os
import time
from collections.abc import Callable
from typing import TypedDict

from tfdist_ext._src.tools.scripts.files import guards, paths, times
from tfdist_ext._src.tools.scripts.files.call_sites import Site
from tfdist_ext._src.tools.scripts.files.native_writes import NativeWrites
from tfdist_ext._src.tools.scripts.files.outcomes import Outcome
from tfdist_ext._src.tools.scripts.files.scratch import Scratch
from tfdist_ext._src.tools.scripts.files.versions import Versions

MAX_REPEATED_BYTES = 1 << 30
_NUM_WATCHED = 100


class Record(TypedDict):
    """One worker's turn.

    Attributes:
        calls: The outcomes of the calls with each key, in order. None makes a worker use the present files.
        changed: The paths that have changed since the worker's previous turn.
        versions: The result of `Versions.locate`.
        directory: Contains the kept versions.
        final_writes: The names of the writes whose output is still in their files.
    """

    calls: dict[str, list[Outcome | None]]
    changed: list[str]
    versions: dict[str, str | None]
    directory: str
    final_writes: list[str]


class Recorder:
    """Collects a `Record`.

    Attributes:
        versions: What the turn has read.
        native_writes: What it has written without a call.
        series: The series of each path; see `opening`.
        growing: The outputs of commands, which can change without a call.
        writes: The name and the time of the latest write to each path that other workers compare with their own.
    """

    now = staticmethod(time.monotonic_ns)

    def __init__(self, scratch: Scratch):
        self._scratch, self.versions = scratch, Versions(scratch)
        self.native_writes, self.series = NativeWrites(self.versions), scratch.table("series")
        self.growing: set[str] = set()
        self.writes = scratch.table("writes")
        self._required = scratch.table("required")
        self._calls = scratch.table("calls")
        self._absences = scratch.table("absences")
        self._changes, self._trees = scratch.table("changes"), scratch.table("changed trees")
        self._unseen = scratch.table("times of unseen effects")
        # With the descriptor, if it is the only way to write the file.
        self._maybe_open: dict[str, int | None] = {}
        self._last_changed = ""
        # The paths that earlier turns have changed, and those that the last one has left open.
        self._earlier: set[str] = set()
        self._left_open: set[str] = set()

    def begin(self) -> None:
        """Starts a turn, without the calls that other threads completed just after the previous one."""
        self._calls.reset()
        self.native_writes.begin()

    def add(self, key: str, outcome: Outcome | None, name: str | None = None) -> str:
        """Adds a call or replaces the one with a name, and returns the name."""
        self._calls.put(name := name or self._scratch.new_name(), [self.now(), key, outcome])
        return name

    def found_absent(self, call: str, path: str, site: Site) -> None:
        """Marks a call that may guard the code that creates a path."""
        self._absences.put(call, [path, site.file, site.line])

    def absent_paths(self) -> list[str]:
        """Returns the paths that were most recently found absent."""
        return [path for path, *_ in list(self._absences.values())[-_NUM_WATCHED:]]

    def read(self, path: str) -> str | None:
        """See `Versions.read`. A file that is still open for writing can change without another call."""
        if path in self._maybe_open and not self._is_open(path):
            self._maybe_open.pop(path, None)
        return self.versions.read(path, is_changing=path in self._maybe_open or path in self.growing)

    def changed(self, path: str, *, is_tree: bool = False) -> None:
        """Notes a change of a path, or of anything below it. An empty path stands for unknown ones."""
        self._changes.put(path, now := self.now())
        if is_tree:
            self._trees.put(path, now)

    def has_changes(self) -> bool:
        """Returns whether this turn has changed a path."""
        return bool(self._changes)

    def continued(self) -> set[str]:
        """Returns the files of earlier turns that this turn has changed, or could write without opening them."""
        return self._left_open | set(filter(self.time_of_change, self._earlier))

    def opened(self, path: str, descriptor: int | None) -> None:
        """Notes that a file was opened for writing."""
        is_only = self._maybe_open.get(path, descriptor) == descriptor
        self._maybe_open[path], self._last_changed = descriptor if is_only else None, path

    def _is_open(self, path: str) -> bool:
        descriptor = self._maybe_open.get(path)
        return paths.is_open(path) if descriptor is None else paths.of_descriptor(descriptor) == path

    def require_calls(self) -> None:
        """Notes that other workers need the calls so far, even if no file has changed."""
        self._required.put("until", self.now())

    def time_of_change(self, path: str) -> int:
        """Returns when a call last changed a path, or 0."""
        return max([self._changes.get(path, 0), *(self._trees.get(one, 0) for one in paths.lineage(path))])

    def time_of_replacement(self, path: str) -> int:
        """Returns when a move, a removal or a command may last have changed a path, or 0."""
        return max([self._changes.get("", 0), *(self._trees.get(one, 0) for one in paths.lineage(path))])

    def unseen_effect(self) -> None:
        """Notes something that a repetition would do again, such as a request to a server."""
        self._unseen.put(str(self.now()), None)
        if self._last_changed and self._is_open(self._last_changed):
            self.changed(self._last_changed)  # The response may be written to it.

    def finish(self) -> Record | None:
        """Ends the turn. Returns None if the present files give every call its outcome."""
        self.native_writes.end()
        still_open = paths.open_files() if self.series or self._maybe_open else set()
        self._maybe_open = {path: one for path, one in list(self._maybe_open.items()) if path in still_open}
        for path in self.series.keys() - still_open:
            self.series.drop(path)
        calls, versions = dict(self._calls), self.versions.locate()
        lost = [at for at, _, one in calls.values() if one and versions.get(one.get("version"), "") is None]
        should_skip = self._guard_test(sorted([*map(int, list(self._unseen)), *lost]))
        # Later calls saw the files as they are now.
        last = max([self._required.get("until", 0), *list(self._changes.values()), *lost])
        skipped = set()
        for name, (path, file, line) in list(self._absences.items()):
            if name in calls and os.path.lexists(path):
                if not guards.may_guard(file, line):
                    last = max(last, calls[name][0])
                elif should_skip(path, calls[name][0]):
                    skipped.add(name)
        by_key = collections.defaultdict(list)
        for name, (at, key, outcome) in calls.items():
            last = max(last, at) if outcome and versions.get(outcome.get("version")) == "" else last
            by_key[key].append((at, None if name in skipped else outcome))
        needed = {key: [one for _, one in found] for key, found in by_key.items() if found[0][0] <= last}
        changed = list(self._changes)
        self._earlier.update(filter(None, changed))
        self._left_open = set(self._maybe_open)
        final_writes = [
            name
            for path, (name, at) in list(self.writes.items())
            if at >= max(self.time_of_change(path), self.time_of_replacement(path))
            and path not in self.native_writes
        ]
        for table in (self.writes, self._calls, self._absences, self._changes, self._trees, self._unseen):
            table.reset()
        if not (needed or changed):
            return None
        return Record(
            calls=needed,
            changed=changed,
            versions=versions,
            directory=self.versions.directory,
            final_writes=final_writes,
        )

    def _guard_test(self, unseen: list[int]) -> Callable[[str, int], bool]:
        """Returns a test of whether other workers should find a path that was absent at a time, and skip its creation.

        They should if repeating it would have effects that cannot be prevented, or would be expensive.
        """

        @functools.cache
        def completed_at(path: str) -> int:
            latest = num_bytes = 0
            for file in paths.tree(path):
                at = self.time_of_change(file)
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
        final_writes: See `Record`.
    """

    def __init__(self, record: Record):
        self.record, self.changed = record, frozenset(record["changed"])
        self.final_writes = frozenset(record["final_writes"])
        self._left = {key: outcomes[::-1] for key, outcomes in record["calls"].items()}

    @functools.cached_property
    def patterns(self) -> frozenset[str]:
        """The changed paths at any time; see `times.without_times`."""
        return frozenset(map(times.without_times, self.changed))

    def take(self, key: str, matches: Callable[[Outcome], bool] | None = None) -> Outcome | None:
        """Removes and returns the earliest matching outcome of a key, or returns None."""
        left = self._left.get(key, [])
        for index in reversed(range(len(left))):
            if matches is None or ((outcome := left[index]) is not None and matches(outcome)):
                return left.pop(index)
        return None

    def peek(self, key: str) -> Outcome | None:
        """Returns the outcome that `take` would."""
        return (self._left.get(key) or [None])[-1]

    def path_of(self, version: str) -> str | None:
        """Returns where a version is stored, or None if it is lost."""
        path = self.record["versions"].get(version)
        return f"{self.record['directory']}/{version}" if path == "" else path
