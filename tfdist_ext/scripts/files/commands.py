"""Decides which worker runs a command, and gives its results to the others."""

from __future__ import annotations

import base64
import collections
import contextlib
import itertools
import os
import pathlib
import re
import shlex
import threading
from collections.abc import Callable, Sequence
from typing import Any

from tfdist_ext.scripts.files import outcomes, paths
from tfdist_ext.scripts.files.call_sites import Site
from tfdist_ext.scripts.files.outcomes import Outcome
from tfdist_ext.scripts.files.view import Place, Role, View

_MAX_INLINE_BYTES = 4096
_num_posted: collections.Counter[str] = collections.Counter()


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
    return words


class Command:
    """One command on one worker.

    Args:
        view: The worker's files.
        site: Where the script starts it.
        arguments: A list, or one string.
        directory: Its working directory, or None.
        outputs: The descriptors of files that it writes and that the script can read.

    Attributes:
        runs_here: Whether this worker starts the process.
    """

    def __init__(self, view: View, site: Site, arguments: Any, directory: Any, outputs: Sequence[int] = ()):
        self.view, self.site, self._outputs = view, site, outputs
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
        self._is_ordered = threading.current_thread() is threading.main_thread() and not view.scratch.is_child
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
        view.fail(
            self.site, f"it starts `{self._text[:200]}`, which the first worker on its disk did not start"
        )

    def _take_start(self, rank: int) -> Outcome | None:
        if self.view.turn is None:
            return self._take(rank, self._live_key())
        if (replay := self.view.replay(rank)) is None:
            return None
        found = replay.take(self._key, lambda one: one["words"] == self._words)
        # Arguments can contain the time.
        return replay.take(self._key) if found is None and self._is_ordered else found

    def _live_key(self) -> str:
        return self._key if self._is_ordered else f"{self._key} {self._words}"

    def _owner_given(self, first: Outcome | None) -> int:
        """Returns the first worker on the disk that the command changes, given the leader's run."""
        places = {index: one for index, one in enumerate(self._places) if one.role is not Role.DIRECT}
        changed = {places[index].owner for index in (first or {}).get("changed", ()) if index in places}
        if len(changed) > 1:
            self.view.fail(self.site, f"`{self._text[:200]}` changes both a shared disk and the host's own")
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
        recorder.versions.protect(named)
        self._before = {path: _state_of(path) for path in (*named, *recorder.absent_paths())}
        self._turn = self.view.turn
        if self._turn is None:
            self._publish(self._live_key(), self._description([]))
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
        products = self.share("products", self._products)
        if self.runs_here or not products:
            return
        assert self._start is not None
        for index, name, content in (
            products["paths"] if len(self._start["words"]) == len(self._words) else ()
        ):
            place = self._places[index]
            if self.view.is_temporary(place.path):
                path = pathlib.Path(place.path + name)
            elif place.role is Role.REPEATING and self._words[index] != self._start["words"][index]:
                path = pathlib.Path(self.view.overlay.claim(place.path, str(self.site)) + name)
            else:
                continue
            (path if content is None else path.parent).mkdir(parents=True, exist_ok=True)
            if content is not None:
                path.write_bytes(self.unpack(content))
        for descriptor, content in zip(self._outputs, products["outputs"], strict=False):
            os.ftruncate(descriptor, 0)
            os.lseek(descriptor, os.pwrite(descriptor, self.unpack(content), 0), os.SEEK_SET)

    def _products(self) -> dict[str, list[Any]]:
        with contextlib.suppress(ValueError):
            self.view.before_end.remove(self._observe)
        found: list[Any] = []
        seen = set()
        for index in self._observe():
            if (path := self._places[index].path) in seen:
                continue
            seen.add(path)
            if self.view.is_temporary(path):
                for one in filter(lambda one: os.path.isdir(one) or os.path.isfile(one), paths.tree(path)):
                    found.append(
                        [index, one.removeprefix(path), None if os.path.isdir(one) else self._keep(one)]
                    )
            elif self._before[path] is None and os.path.isdir(path):
                found.append([index, "", None])
        outputs = [self.pack(os.pread(one, os.fstat(one).st_size, 0)) for one in self._outputs]
        return {"paths": found, "outputs": outputs}

    def _keep(self, path: str) -> list[Any]:
        if self.view.turn is None:
            return self.pack(pathlib.Path(path).read_bytes())
        return ["version", self.view.recorder.versions.read(path, is_changing=True)]

    def share(self, name: str, run: Callable[[], Any]) -> Any:
        """Calls `run` where the command runs, and returns its JSON result on every worker; None at exit."""
        key = f"{self._name} {name}"
        if not self.runs_here:
            if (found := self._take(self._owner, key)) is None and "leaving" not in self.view.state:
                self.view.fail(
                    self.site, f"it uses `{self._text[:200]}` in another way than the first worker did"
                )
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
        if self.view.turn is not None:
            self.view.recorder.add(key, outcome)
            self.view.recorder.changed("")
        elif self.view.peers is not None and "leaving" not in self.view.state:
            self.view.peers.post(_numbered(self.view.disks.rank, key), outcome)

    def _take(self, rank: int, key: str) -> Outcome | None:
        if self.view.turn is not None:
            return replay.take(key) if (replay := self.view.replay(rank)) else None
        if self.view.peers is None or "leaving" in self.view.state:
            return None
        return self.view.peers.take(_numbered(rank, key))

    def pack(self, data: bytes) -> list[Any]:
        """Returns JSON for some output."""
        if len(data) <= _MAX_INLINE_BYTES or self.view.turn is None:
            return ["data", base64.b64encode(data).decode()]
        return ["version", self.view.recorder.versions.store(data)]

    def unpack(self, packed: list[Any]) -> bytes:
        """Inverts `pack` on a worker that does not run the command."""
        if packed[0] == "data":
            return base64.b64decode(packed[1])
        subject = f"the output of `{self._text[:200]}`"
        return pathlib.Path(self.view.content(self.site, self._owner, packed[1], subject)).read_bytes()


def _numbered(rank: int, key: str) -> str:
    _num_posted[key := f"{rank} {key}"] += 1
    return f"{key} {_num_posted[key]}"


def _state_of(path: str) -> Any:
    """Includes the first names of a directory, because modification times are coarse."""
    with contextlib.suppress(OSError), os.scandir(path) as entries:
        return paths.stamp(path), {entry.name for entry in itertools.islice(entries, 1000)}
    return paths.stamp(path)
