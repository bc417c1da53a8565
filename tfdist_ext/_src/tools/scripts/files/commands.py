"""Decides which worker runs a command, and gives its results to the others."""

from __future__ import annotations

import base64
import collections
import contextlib
import fcntl
import itertools
import os
import pathlib
import posix
import re
import shlex
import threading
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NoReturn

from tfdist_ext._src.tools.scripts.files import outcomes, paths, products
from tfdist_ext._src.tools.scripts.files.call_sites import Site
from tfdist_ext._src.tools.scripts.files.outcomes import Outcome
from tfdist_ext._src.tools.scripts.files.view import Place, Role, View

_MAX_INLINE_BYTES = 4096
_MAX_WORDS = 1000
# How much later than this worker's thread that of the first worker may get to a command, and how long that may run.
_LAG_SECONDS, _TIMEOUT_SECONDS = 30.0, 24 * 3600.0
_posted: dict[str, Iterator[int]] = collections.defaultdict(itertools.count)
_num_taken: collections.Counter[tuple[int, str]] = collections.Counter()
_received: dict[tuple[int, str], list[Outcome]] = collections.defaultdict(list)
_lock = threading.Lock()


def words_of(arguments: Any) -> list[str]:
    """Returns the parts of a command that may be paths.

    Example:
        >>> words_of(["sh", "-c", "sort 'a b'>c --to=d"])
        ['sh', '-c', "sort 'a b'>c --to=d", 'sort', 'a b', '>', 'c', 'd']
    """
    words = []
    for text in map(os.fsdecode, arguments if isinstance(arguments, list) else [arguments]):
        lexer = shlex.shlex(text, posix=True, punctuation_chars=True)
        lexer.whitespace_split = True
        try:
            parts = [part.rpartition("=")[2] for part in lexer]
        except ValueError:
            parts = text.split()
        words += parts if parts == [text] or not isinstance(arguments, list) else [text, *parts]
    return words[:_MAX_WORDS]


class Command:
    """One command on one worker.

    Args:
        view: The worker's files.
        site: Where the script starts it.
        arguments: A list, or one string.
        directory: Its working directory, or None.
        outputs: The descriptors of files that it writes.

    Attributes:
        runs_here: Whether this worker starts the process.
    """

    def __init__(self, view: View, site: Site, arguments: Any, directory: Any, outputs: Sequence[int] = ()):
        self.view, self.site = view, site
        self._outputs = [one for one in outputs if fcntl.fcntl(one, fcntl.F_GETFL) & os.O_RDWR]
        words, base = ["", *words_of(arguments)], os.fsdecode(directory or ".")
        self._places = [self._place_of(base, word) for word in words]
        # The names of temporary files differ between workers.
        self._words = [
            "" if view.is_temporary(place.path) or " " in word else word
            for word, place in zip(words, self._places, strict=True)
        ]
        self._text = (
            os.fsdecode(arguments) if not isinstance(arguments, list) else " ".join(map(str, arguments))
        )
        for path in map(paths.of_descriptor, outputs):
            view.recorder.growing.add(path or "")
            is_own = path and any(one in view.temporaries for one in paths.lineage(path))
            self._places.append(view.place(site, "", path if is_own else None))
            self._words.append("")
        self._key, self._name = f"{site.digest} command", view.scratch.new_name()
        self._before: dict[str, Any] = {}
        self._owner, self._start = self._find_first_run()
        self.runs_here = self._start is None

    def _place_of(self, base: str, word: str) -> Place:
        # A pattern stands for its directory.
        path = re.sub(r"[^/]*[*?].*", "", os.path.expandvars(os.path.expanduser(word)), flags=re.DOTALL)
        return self.view.place(self.site, "", None if "://" in word else os.path.join(base, path))

    def _find_first_run(self) -> tuple[int, Outcome | None]:
        view, rank = self.view, self.view.disks.rank
        if not rank:
            return rank, None
        first = self._take_start(0)
        owner = self._owner_given(first)
        if owner == rank:
            return rank, None
        first = (self._take_start(owner) if owner else None) or first
        if first is not None:
            return first["rank"], first
        if "leaving" in view.state:
            return owner, {"name": ""}  # The leader has run the script's exit handlers.
        if not self.site.is_direct:
            return rank, None  # Libraries cache what they ask of the system.
        self.fail(f"it starts `{self._text[:200]}`, which the first worker on its disk did not start")

    def fail(self, reason: str) -> NoReturn:
        """Raises an error. How often a background thread runs depends on time, so that alone does not end the job."""
        self.view.fail(self.site, reason, ends_job=not self._is_in_background())

    def _is_in_background(self) -> bool:
        return self.view.peers is not None and threading.current_thread() is not threading.main_thread()

    def _uses_messages(self) -> bool:
        """Background threads do not keep to the turns."""
        return self.view.turn is None or self._is_in_background()

    def _take_start(self, rank: int) -> Outcome | None:
        if self._is_in_background():
            return self._take_start_in_any_order(rank)
        if self._uses_messages():
            return self._take(rank, self._key)
        if (replay := self.view.replay(rank)) is None:
            return None
        found = replay.take(self._key, lambda one: one["words"] == self._words)
        # Arguments can contain the time.
        return replay.take(self._key) if found is None and not self.view.scratch.is_child else found

    def _take_start_in_any_order(self, rank: int) -> Outcome | None:
        with _lock:
            waiting = _received[rank, self._key]
            while not (equal := [one for one in waiting if one["words"] == self._words]):
                seconds = 0 if waiting and self.view.turn is not None else _LAG_SECONDS
                if (found := self._take(rank, self._key, seconds)) is None:
                    return waiting.pop(0) if waiting else None
                waiting.append(found)
            waiting.remove(equal[0])
            return equal[0]

    def _owner_given(self, first: Outcome | None) -> int:
        """Returns the first worker on the disk that the command changes, given the leader's run."""
        places = {index: one for index, one in enumerate(self._places) if one.role is not Role.DIRECT}
        changed = {places[index].owner for index in (first or {}).get("changed", ()) if index in places}
        if len(changed) > 1:
            self.fail(f"`{self._text[:200]}` changes both a shared disk and the host's own")
        owners = changed or {one.owner for one in places.values() if os.path.isdir(one.path)}
        # If the leader did not need the command, it prepares what this host lacks.
        return min(owners, default=0) if first else max(owners, default=0)

    def start(self, run: Callable[[], Any]) -> Any:
        """Calls `run` where the command runs, and returns its JSON result on every worker."""
        if self._start is not None:
            self._name = self._start["name"]
            return self.share("start", run)
        recorder = self.view.recorder
        self._name = f"{self.view.disks.rank}/{self._name}"
        named = [place.path for place in self._places if place.path]
        removes = not {"mv", "rm"}.isdisjoint(self._words)
        recorder.versions.protect([path for path in named[1:] if removes or os.path.isfile(path)])
        self._before = {path: _state_of(path) for path in (*named, *recorder.absent_paths())}
        roots = {self._temporary_root(path) for path in named if self.view.is_temporary(path)}
        self._temporaries = {root: products.stamps(root, is_bounded=True) for root in roots}
        self._turn = None if self._uses_messages() else self.view.turn
        if self._turn is None:
            self._publish(self._key, self._description([]))
        else:
            self.view.before_end.append(self._observe)
        self._observe()
        return self.share("start", run)

    def _description(self, changed: list[int]) -> Outcome:
        return {"rank": self.view.disks.rank, "name": self._name, "words": self._words, "changed": changed}

    def _observe(self) -> list[int]:
        """Records which paths the command has changed so far, and returns their positions."""
        recorder = self.view.recorder
        changed = {path for path, state in self._before.items() if _state_of(path) != state}
        indices = [index for index, place in enumerate(self._places) if place.path in changed]
        if self._turn is not None and self._turn == self.view.turn:
            recorder.add(self._key, self._description(indices), self._name)
        for path in changed - {self._places[0].path}:
            recorder.changed(path, is_tree=True)
        recorder.changed("")
        return indices

    def finish(self) -> None:
        """Gives every worker what the ended command has written to paths that differ between workers."""
        found = self.share("products", self._products)
        if self.runs_here or not found:
            return
        assert self._start is not None
        words = self._start["words"]
        for index, real, changes in found["paths"] if len(words) == len(self._words) else ():
            place = self._places[index]
            if changes is not None and self.view.is_temporary(place.path):
                root = place.path if real is None else self._temporary_root(place.path)
                products.apply(
                    root, changes, lambda one, path: pathlib.Path(path).write_bytes(self.unpack(one))
                )
            elif changes is None and place.role is Role.REPEATING and real != place.path:
                if self.view.overlay.covers(place.path) or not os.path.lexists(place.path):
                    products.link(real, self.view.overlay.claim(place.path, str(self.site)))
        for descriptor, content in zip(self._outputs, found["outputs"], strict=False):
            os.ftruncate(descriptor, 0)
            os.lseek(descriptor, os.pwrite(descriptor, self.unpack(content), 0), os.SEEK_SET)

    def _products(self) -> dict[str, list[Any]]:
        with contextlib.suppress(ValueError):
            self.view.before_end.remove(self._observe)
        changed, found = self._observe(), {}
        for index, place in enumerate(self._places):
            if not self.view.is_temporary(path := place.path):
                found.update({path: [index, path, None]} if index in changed else {})
            elif (before := self._temporaries[root := self._temporary_root(path)]) is not None:
                found[root] = found.get(root) or [index, root, products.describe(root, before, self._keep)]
            elif index in changed:
                found[path] = [index, None, products.describe(path, {}, self._keep)]
        outputs = [self.pack(os.pread(one, posix.fstat(one).st_size, 0)) for one in self._outputs]
        return {"paths": list(found.values()), "outputs": outputs}

    def _temporary_root(self, path: str) -> str:
        return next((one for one in paths.lineage(path) if one in self.view.temporaries), path)

    def _keep(self, path: str) -> list[Any]:
        if self._uses_messages():
            return self.pack(pathlib.Path(path).read_bytes())
        return ["version", self.view.recorder.versions.read(path, is_changing=True)]

    def share(self, name: str, run: Callable[[], Any]) -> Any:
        """Calls `run` where the command runs, and returns its JSON result on every worker; None at exit."""
        key = f"{self._name} {name}"
        if not self.runs_here:
            seconds = (
                (_LAG_SECONDS if name == "poll" else _TIMEOUT_SECONDS) if self._is_in_background() else None
            )
            if (found := self._take(self._owner, key, seconds)) is None and "leaving" not in self.view.state:
                self.fail(f"it uses `{self._text[:200]}` in another way than the first worker did")
            return outcomes.replay(found or {})
        outcome: Outcome | None = None
        try:
            outcome = {"value": run()}
            return outcome["value"]
        except BaseException as error:
            outcome = outcomes.of_error(error)
            raise
        finally:
            self._publish(key, outcome)

    def _publish(self, key: str, outcome: Outcome | None) -> None:
        if not self._uses_messages():
            self.view.recorder.add(key, outcome)
            self.view.recorder.changed("")
        elif self.view.peers is not None and "leaving" not in self.view.state:
            key = f"{self.view.disks.rank} {key}"
            self.view.peers.post(f"{key} {next(_posted[key])}", outcome)

    def _take(self, rank: int, key: str, seconds: float | None = None) -> Outcome | None:
        if not self._uses_messages():
            return replay.take(key) if (replay := self.view.replay(rank)) else None
        if self.view.peers is None or "leaving" in self.view.state:
            return None
        found = self.view.peers.take(f"{rank} {key} {_num_taken[rank, key]}", seconds)
        _num_taken[rank, key] += found is not None
        return found

    def pack(self, data: bytes) -> list[Any]:
        """Returns JSON for some output."""
        if len(data) <= _MAX_INLINE_BYTES or self._uses_messages():
            return ["data", base64.b64encode(data).decode()]
        return ["version", self.view.recorder.versions.store(data)]

    def unpack(self, packed: list[Any]) -> bytes:
        """Inverts `pack` on a worker that does not run the command."""
        if packed[0] == "data":
            return base64.b64decode(packed[1])
        subject = f"the output of `{self._text[:200]}`"
        return pathlib.Path(self.view.content(self.site, self._owner, packed[1], subject)).read_bytes()


def _state_of(path: str) -> Any:
    """Includes the first names of a directory, because modification times are coarse."""
    with contextlib.suppress(OSError), os.scandir(path) as entries:
        return paths.stamp(path), {entry.name for entry in itertools.islice(entries, 1000)}
    return paths.stamp(path)
