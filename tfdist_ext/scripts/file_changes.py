"""Observes how a worker's turn changes files, and lets later workers repeat the leader's changes."""

from __future__ import annotations

import functools
import hashlib
import os
import pathlib
import shutil
import sys
from collections.abc import Callable, Iterable
from typing import Any

# Each function, how many paths it takes, the error that it raises when it is repeated, and the function that undoes it.
_CALLS: tuple[tuple[Any, str, int, type[OSError], str], ...] = (
    (os, "mkdir", 1, FileExistsError, "rmdir"),
    (os, "rmdir", 1, FileNotFoundError, "mkdir"),
    (os, "remove", 1, FileNotFoundError, ""),
    (os, "unlink", 1, FileNotFoundError, ""),
    (os, "rename", 2, FileNotFoundError, ""),
    (os, "replace", 2, FileNotFoundError, ""),
    (os, "symlink", 2, FileExistsError, ""),
    (shutil, "rmtree", 1, FileNotFoundError, "mkdir"),
)
_STARTS_A_PROGRAM = frozenset(["os.posix_spawn", "os.spawn", "os.system", "subprocess.Popen"])


class FileChanges:
    """The changes of the current turn. Creating it wraps `shutil.move` and `_CALLS` for the rest of the process.

    A call such as `os.mkdir` fails when a second worker repeats it. It succeeds instead if the leader made the same
    call successfully in its own turn, so that all workers take the same path through the script.

    Args:
        notices_writes: Whether `has_changes` is needed, which slows Python down a little.
    """

    def __init__(self, *, notices_writes: bool):
        self._calls: set[str] | None = None
        self._of_leader: frozenset[str] = frozenset()
        self._moved_from: dict[str, Any] = {}
        self._has_written = False
        self._notices_writes = notices_writes
        self._written_bytes: int | None = None
        for module, name, num_paths, repeated, inverse in _CALLS:
            setattr(module, name, self._repeatable(getattr(module, name), name, num_paths, repeated, inverse))
        shutil.move = self._repeatable_move(shutil.move)
        if notices_writes:
            sys.addaudithook(self._audit)

    def begin(self, of_leader: Iterable[str] = ()) -> None:
        """Starts a turn, given the result of the leader's `end`."""
        self._calls, self._of_leader, self._has_written = set(), frozenset(of_leader), False
        self._written_bytes = _written_bytes() if self._notices_writes else None

    def has_changes(self) -> bool:
        """Returns False only if the turn is known to have changed no file."""
        if self._calls or self._has_written or self._written_bytes is None:
            return True
        return self._written_bytes != _written_bytes()

    def end(self) -> list[str]:
        """Ends the turn, and returns digests of its successful calls."""
        calls, self._calls, self._of_leader = self._calls, None, frozenset()
        # A repeated move discards its source, which is safe only if the repetition has created it.
        kept = {digest for digest, source in self._moved_from.items() if os.path.lexists(source)}
        self._moved_from = {}
        return list((calls or set()) - kept)

    def _repeatable(
        self, original: Callable[..., None], name: str, num_paths: int, repeated: type[OSError], inverse: str
    ) -> Callable[..., None]:
        @functools.wraps(original)
        def call(*args: Any, **kwargs: Any) -> None:
            calls, paths = self._calls, args[:num_paths]
            is_relative_to_descriptor = any(key.endswith("dir_fd") and kwargs[key] for key in kwargs)
            if calls is None or len(paths) < num_paths or is_relative_to_descriptor:
                return original(*args, **kwargs)
            try:
                original(*args, **kwargs)
            except repeated:
                if _digest(name, paths) not in self._of_leader:
                    raise
            else:
                calls.add(_digest(name, paths))
                calls.discard(_digest(inverse, paths))
            return None

        for supported in (os.supports_dir_fd, os.supports_fd, os.supports_follow_symlinks):
            if original in supported:
                supported.add(call)
        return call

    def _repeatable_move(self, original: Callable[..., Any]) -> Callable[..., Any]:
        """A repeated move of a directory would otherwise put a second copy inside the first."""

        @functools.wraps(original)
        def move(src: Any, dst: Any, *args: Any, **kwargs: Any) -> Any:
            calls = self._calls
            if calls is None:
                return original(src, dst, *args, **kwargs)
            inside = os.path.join(dst, os.path.basename(os.path.abspath(src)))
            for target in (dst, inside):
                if _digest("move", (src, dst, target)) in self._of_leader and os.path.lexists(target):
                    if os.path.isdir(src) and not os.path.islink(src):
                        shutil.rmtree(src)
                    elif os.path.lexists(src):
                        original(src, target, *args, **kwargs)
                    return target
            target = original(src, dst, *args, **kwargs)
            digest = _digest("move", (src, dst, target or dst))  # A move onto itself returns None.
            calls.add(digest)
            self._moved_from[digest] = os.path.abspath(src)
            return target

        return move

    def _audit(self, event: str, arguments: tuple[Any, ...]) -> None:
        if event == "open":
            path, _, flags = arguments
            if flags & (os.O_WRONLY | os.O_RDWR) and not str(path).startswith(os.devnull):
                self._has_written = True
        elif event in _STARTS_A_PROGRAM:
            self._has_written = True


def _digest(name: str, paths: Iterable[Any]) -> str:
    text = b"\0".join([name.encode(), *(os.fsencode(os.path.abspath(path)) for path in paths)])
    return hashlib.blake2b(text, digest_size=8).hexdigest()


def _written_bytes() -> int | None:
    """Returns what the process has written to storage, which includes native code such as `tf.io`; None if unknown."""
    try:
        lines = pathlib.Path("/proc/self/io").read_text().splitlines()
    except OSError:
        return None
    return next((int(line.split()[1]) for line in lines if line.startswith("write_bytes:")), None)
