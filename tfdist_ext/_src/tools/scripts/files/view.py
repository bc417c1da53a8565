"""The state of one worker's files: whose turn it is, what was recorded, and who may change a path."""

from __future__ import annotations

import contextlib
import enum
import os
import threading
from collections.abc import Callable, Iterator, Mapping
from typing import Any, NamedTuple, NoReturn, Protocol

from tfdist_ext._src.base import errors
from tfdist_ext._src.tools.scripts.files import paths, ranks, times
from tfdist_ext._src.tools.scripts.files.call_sites import Site
from tfdist_ext._src.tools.scripts.files.disks import Disks
from tfdist_ext._src.tools.scripts.files.outcomes import Outcome
from tfdist_ext._src.tools.scripts.files.overlay import Overlay
from tfdist_ext._src.tools.scripts.files.recording import Record, Recorder, Replay
from tfdist_ext._src.tools.scripts.files.scratch import Scratch

REMEDY = (
    "Put the step into `with tf.distribute.get_strategy().leader_first():`, where each worker works on the real "
    "files, and skip it there if it is done already. See docs/guides/scripts.md#files."
)


class UnrepeatableError(errors.TfdistError, RuntimeError):
    """A worker cannot repeat a step of the script without changing files again, or seeing other data."""


class Peers(Protocol):
    """What a `View` needs from the other workers."""

    def await_turn(self) -> None:
        """Waits until it is this worker's turn, if one is pending."""

    def post(self, key: str, outcome: Outcome | None) -> None:
        """Sends an outcome while all workers run at the same time."""

    def take(self, key: str, seconds: float | None = None) -> Outcome | None:
        """Waits for a posted outcome; by default, until the other worker has gone on without posting it."""


class Role(enum.Enum):
    """What a call does at a path."""

    DIRECT = enum.auto()
    """It acts, and concerns no other worker."""
    FIRST = enum.auto()
    """It acts, and is recorded."""
    REPEATING = enum.auto()
    """It does not change the real file."""


class Place(NamedTuple):
    """The path of one call.

    Attributes:
        role: What the call does.
        site: Where the script makes it.
        key: Identifies it on all workers.
        path: The absolute path, without links where that matters.
        present: The argument that reaches the file which this worker has there now.
        owner: The rank of the worker that changes the real file.
    """

    role: Role
    site: Site
    key: str
    path: str
    present: Any
    owner: int


class _Thread(threading.local):
    is_unobserved = False
    # The targets of the running calls that are recorded as a whole, with their turns.
    wholes: tuple[tuple[str, int | None], ...] = ()


thread = _Thread()


@contextlib.contextmanager
def observing(is_observed: bool) -> Iterator[None]:
    """Sets whether this thread's calls are intercepted."""
    previous, thread.is_unobserved = thread.is_unobserved, not is_observed
    try:
        yield
    finally:
        thread.is_unobserved = previous


class View:
    """One process's view. Outside a turn, all workers run at the same time, and nothing is recorded.

    Args:
        disks: The workers' file systems.
        scratch: The worker's directory.
        peers: The other workers, or None in a child process.

    Attributes:
        state: Has "turn", "alone", "loop", "direct", "leaving" and "failure" while these apply.
        temporaries: The paths that `tempfile` has created for this worker.
        has_left_real_directories: Whether the working directory has been in the overlay.
        has_written: Whether the script has opened a file for writing.
        substitutes: The substitute of each series; see `opening`.
        discarded: For each path, what a script that reads its rank has written to it in this turn without effect.
    """

    def __init__(self, disks: Disks, scratch: Scratch, peers: Peers | None):
        self.disks, self.scratch, self.peers = disks, scratch, peers
        self.recorder, self.overlay = Recorder(scratch), Overlay(scratch)
        self.state, self.temporaries = scratch.table("state"), scratch.table("temporaries")
        self.substitutes, self.discarded = scratch.table("substitutes"), scratch.table("discarded")
        self.before_end: list[Callable[[], object]] = []
        self._records, self._own = scratch.table("records"), scratch.table("own paths")
        self._replays: dict[int, Replay] = {}
        self.has_left_real_directories = self.has_written = False
        self._num_turns = 0

    @property
    def turn(self) -> int | None:
        """The number of the current turn, or None."""
        return self.state.get("turn")

    def begin(self, records: Mapping[int, Record], *, is_alone: bool) -> None:
        """Starts a turn, given the records of the workers that have had theirs."""
        with observing(False):
            self.scratch.refresh()
            for rank, record in records.items():
                self._records.put(str(rank), record)
            self.overlay.yield_to(self.has_changed)
            if is_alone:
                self.state.put("alone", True)
                self.overlay.expose()
            self.recorder.begin()
            self._num_turns += 1
            self.state.put("turn", self._num_turns)

    def end(self) -> Record | None:
        """Ends the turn, and returns what later workers need of it.

        Raises:
            UnrepeatableError: The script or a child process has ignored this error, or a file would be lost.
        """
        with observing(False):
            self.scratch.refresh()
            if "failure" in self.state:
                raise UnrepeatableError(self.state["failure"])
            while self.before_end:
                self.before_end.pop()()
            self.state.drop("turn")
            self.state.drop("alone")
            self.scratch.unlink_all()
            self.overlay.yield_to(self.has_changed)
            self._check_private_files()
            self._check_discarded_output()
            self._records.reset()
            self._replays = {}
            self.discard_substitutes()
            paths.discard(f"{self.scratch.root}/turn")
            return self.recorder.finish()

    def _check_private_files(self) -> None:
        if self.overlay and ranks.is_read_by_script(self.disks.rank):
            for path, line in self.overlay.files():
                if ranks.would_be_lost(path, self.overlay.mirror(path), self.disks.rank):
                    raise UnrepeatableError(
                        f"Only one worker writes {path}, at {line}, and that file would be lost. Write it between "
                        "Keras calls or in a callback of an epoch, to a directory whose name does not contain the time."
                    )

    def _check_discarded_output(self) -> None:
        writes = dict(self.discarded)
        self.discarded.reset()
        for path, (substitute, start, line) in writes.items():
            if ranks.has_other_content(path, substitute, start):
                raise UnrepeatableError(
                    f"This worker writes other content to {path} than the leader, at {line}, which would be lost. Put "
                    "the rank into its name, or guard that code with `if tf.distribute.get_strategy().is_leader`."
                )

    def end_stretch(self) -> None:
        """Cleans up once all workers have had their turns.

        Raises:
            UnrepeatableError: Native code of another worker has changed a file again.
        """
        problems = list(self.recorder.native_writes.repair())
        self.recorder.versions.clear()
        if problems:
            raise UnrepeatableError(f"{problems[0]} {REMEDY}")

    def discard_substitutes(self, *, only_new: bool = False) -> None:
        """Removes the closed substitutes, or those of them that this process has created empty."""
        still_open = paths.open_files() if self.substitutes else ()
        for name, one in list(self.substitutes.items()):
            if one["path"] not in still_open and (
                not only_new or (one["is_new"] and one["pid"] == os.getpid())
            ):
                paths.discard(one["path"])
                self.substitutes.drop(name)

    @contextlib.contextmanager
    def within(self, state: str) -> Iterator[None]:
        """Adds a key to `state`."""
        with contextlib.ExitStack() as stack:
            if state not in self.state:
                self.state.put(state, True)
                stack.callback(self.state.drop, state)
            yield

    def reads_present_files(self) -> bool:
        """Returns whether reads and queries need no handling, because no worker has changed anything in this turn."""
        disks = self.disks
        if not disks.rank or disks.groups[disks.rank] or self.peers is None or "turn" not in self.state:
            return False
        self.scratch.refresh()
        return not (self._records or self.overlay or self.has_left_real_directories)

    def is_input(self, site: Site) -> bool:
        """Returns whether a call belongs to the input or the step of a loop, which differ between workers."""
        return site.is_in_framework and not site.is_in_callback and "loop" in self.state

    def place(
        self, site: Site, name: str, given: Any, *, follows: bool = True, is_query: bool = False
    ) -> Place:
        """Classifies the path of a call.

        Args:
            site: Where the script makes the call.
            name: The name of the function.
            given: Its argument, which need not be a path.
            follows: Whether the call follows a link at the path itself.
            is_query: Whether it neither opens nor changes a file.
        """
        rank, absolute = self.disks.rank, _absolute(given)
        if absolute is None:
            return Place(Role.DIRECT, site, "", "", given, rank)
        path = named = self.overlay.public(absolute)
        if not paths.is_url(path) and (self.overlay or self.disks.groups[rank] or not is_query):
            # `..` after a link is not the link's parent.
            is_plain = path != absolute or ".." not in (text := os.fsdecode(given)) or "://" in text
            path = self._resolve(path if is_plain else os.path.join(os.getcwd(), text), follows)
        is_private = self.overlay.covers(path)
        is_redirected = is_private or named != absolute or self.overlay.covers(named)
        present = self.overlay.mirror(path) if is_private else path if is_redirected else given
        if self.is_temporary(path) or self.is_input(site) or _is_stream(path):
            return Place(Role.DIRECT, site, "", path, present, rank)
        key, owner = f"{site.digest} {name} {named}", self.disks.first_to_see(path)
        if self.disks.groups[rank] and (user := self.disks.first_to_use(path, owner)) != owner:
            replay = self.replay(owner)
            owner = owner if replay and (key in replay.record["calls"] or path in replay.changed) else user
        if owner != rank and self._own and not self._own.keys().isdisjoint(paths.lineage(path)):
            if not (
                (replay := self.replay(owner)) and (key in replay.record["calls"] or path in replay.changed)
            ):
                return Place(Role.DIRECT, site, "", path, present, rank)
        return Place(Role.FIRST if owner == rank else Role.REPEATING, site, key, path, present, owner)

    def takes_over(self, place: Place) -> bool:
        """Gives this worker a real path that only it writes, such as one with its rank. Returns whether it has."""
        path, parent, rank = place.path, os.path.dirname(place.path), self.disks.rank
        if self.turn is None or self.overlay.covers(parent) or os.path.lexists(self.overlay.mirror(path)):
            return False
        replay, pattern = self.replay(place.owner), times.without_times(path)
        changed = replay.patterns if replay else frozenset()
        if pattern in changed or not (os.path.isdir(parent) or paths.is_url(path)):
            return False
        # The leader's background threads do not keep to its turns.
        is_shared = os.path.exists(path) and threading.current_thread() is not threading.main_thread()
        if changed.isdisjoint(ranks.on_leader(pattern, rank)) and (
            is_shared or not ranks.is_read_by_script(rank)
        ):
            return False
        if self.overlay.covers(path):  # This worker has removed it.
            self.overlay.release(path)
            paths.discard(path)
        self._own.put(path, None)
        return True

    def _resolve(self, path: str, follows: bool) -> str:
        parent, name = (path, "") if follows else os.path.split(path)
        if not self.overlay.covers(parent):
            parent = self.overlay.public(paths.resolve(parent))
        if self.overlay.covers(parent):
            parent = self.overlay.public(os.path.realpath(self.overlay.mirror(parent)))
        return os.path.join(parent, name) if name else parent

    def is_temporary(self, path: str) -> bool:
        """Returns whether a path belongs to this worker alone."""
        return path.startswith(self.scratch.root) or not self.temporaries.keys().isdisjoint(
            paths.lineage(path)
        )

    def is_recorded(self, place: Place) -> bool:
        """Returns whether other workers need the outcome of a call."""
        if place.role is not Role.FIRST or (now := self.turn) is None:
            return False
        return not any(turn == now and paths.is_within(place.path, target) for target, turn in thread.wholes)

    def replay(self, rank: int) -> Replay | None:
        """Returns the replay of another worker's turn, or None."""
        if (record := self._records.get(str(rank))) is None:
            return None
        if (replay := self._replays.get(rank)) is None or replay.record is not record:
            replay = self._replays[rank] = Replay(record)
        return replay

    def take(self, place: Place) -> Outcome | None:
        """Returns the outcome that a call had on the first worker, or None."""
        replay = self.replay(place.owner)
        return replay.take(place.key) if replay else None

    def has_changed(self, path: str) -> bool:
        """Returns whether an earlier worker has changed a path in this stretch."""
        return any(
            path in replay.changed for replay in map(self.replay, map(int, list(self._records))) if replay
        )

    def content(self, site: Site, owner: int, version: str, subject: str) -> str:
        """Returns the path of a version that another worker has read."""
        replay = self.replay(owner)
        return (replay and replay.path_of(version)) or self.fail(
            site, f"it reads {subject}, and the content that the first worker read there could not be kept"
        )

    def fail(self, site: Site, reason: str, *, ends_job: bool = True) -> NoReturn:
        """Raises an error now, and with `ends_job` again at the end of the turn."""
        message = f"A worker cannot repeat {site}: {reason}. {REMEDY}"
        if ends_job:
            self.state.put("failure", message)
        raise UnrepeatableError(message)

    def close(self) -> None:
        """Discards this worker's private files."""
        if self.scratch.is_child:
            return
        with observing(False):
            self.state.put("leaving", True)
            self.scratch.unlink_all()
            paths.discard(self.scratch.root)

    def forked(self) -> None:
        """Continues in a forked child."""
        self.scratch.forked()
        self.peers, self.before_end = None, []


def _absolute(given: Any) -> str | None:
    """Returns None for descriptors, file objects, and paths that mean something else in each process."""
    if not isinstance(given, (str, bytes, os.PathLike)):
        return None
    try:
        text = os.fsdecode(given).removeprefix("file://")
        if not text or "\0" in text or text.startswith("ram://"):
            return None
        path = text.rstrip("/") if paths.is_url(text) else os.path.abspath(text)
    except (TypeError, FileNotFoundError):
        return None
    return None if _is_stream(path) else path


def _is_stream(path: str) -> bool:
    return path.startswith(("/proc/", "/sys/", "/dev/")) and not path.startswith("/dev/shm/")
