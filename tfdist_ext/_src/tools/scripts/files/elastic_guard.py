"""Stops an elastic worker before it repeats an append or a destructive step.

Elastic workers join at any time and any of them can be lost, so all of them work on the real files.
"""

from __future__ import annotations

import contextlib
import functools
import os
import re
import sys
import traceback
from collections.abc import Callable, Iterator
from types import ModuleType
from typing import Any

from absl import logging

from tfdist_ext._src.tools.scripts.files import call_sites, paths, ranks
from tfdist_ext._src.tools.scripts.files.call_sites import Site
from tfdist_ext._src.tools.scripts.files.view import UnrepeatableError

_REMOVALS = ("os.remove", "os.rename", "shutil.rmtree")
_COMMANDS = ("os.system", "subprocess.Popen")
_APPENDING = re.compile(r"""(?:>>|\btee -a) *["']?([^\s"';&|]+)""")
_TEMPORARIES = ("tempfile.mkdtemp", "tempfile.mkstemp")
_EVENTS = frozenset(["open", *_REMOVALS, *_COMMANDS, *_TEMPORARIES])
_REMEDY = (
    "Guard that code with `if tf.distribute.get_strategy().is_leader`, or run it in `leader_first()` before "
    "the first `fit`, and skip it if it is done already. With --max-restarts instead of --elastic, a script "
    "changes its files once."
)


class ElasticGuard:
    """Judges the audit events of the script's code.

    Args:
        is_leader: Returns whether this worker leads.
        started_at: When the job started, in Unix seconds.
        rank: The index of this worker.
        is_stale: Returns whether this worker lacks the weights of a `fit` that the others have finished.
    """

    def __init__(
        self,
        is_leader: Callable[[], bool],
        started_at: float,
        rank: int,
        is_stale: Callable[[], bool] = lambda: False,
    ):
        self._is_leader, self._started_at, self._rank = is_leader, started_at, rank
        self._is_stale = is_stale
        self._is_finalizing = sys.is_finalizing  # A hook outlives the globals of its module.
        self._has_trained = self._has_run_a_command = self._is_suspended = False
        self._read: set[str] = set()
        self._created: set[str] = set()
        self._temporaries: set[str] = set()

    def end_preparation(self) -> None:
        """Marks the start of a Keras loop. From then on, there is a leader, and workers run at the same time."""
        self._has_trained, self._created = True, set()

    @contextlib.contextmanager
    def suspended(self) -> Iterator[None]:
        """Allows everything."""
        self._is_suspended = True
        try:
            yield
        finally:
            self._is_suspended = False

    def audit(self, event: str, arguments: tuple[Any, ...]) -> None:
        """See `sys.addaudithook`."""
        if self._is_finalizing() or event not in _EVENTS or isinstance(arguments[0], int):
            return
        if event in _TEMPORARIES:
            self._temporaries.add(_absolute(arguments[0]))
        elif not (self._is_suspended or self._is_leader()):
            caller = sys._getframe().f_back
            module = "importlib" if caller is None else str(caller.f_globals.get("__name__"))
            # A log handler records what each worker does.
            if (
                "importlib" not in module
                and module != "logging"
                and (site := call_sites.find(sys._getframe()))
                and not site.is_in_graph
            ):
                self._judge(site, event, arguments)

    def _judge(self, site: Site, event: str, arguments: tuple[Any, ...]) -> None:
        if event in _COMMANDS:
            if site.is_direct and (found := _APPENDING.search(str(arguments[:2]))):
                self._append(site, _absolute(found[1]))
            self._has_run_a_command |= site.is_direct
            return _warn(site, "starts a command") if site.is_direct else None
        path = _absolute(arguments[0])
        is_own = any(one in self._created or one in self._temporaries for one in paths.lineage(path))
        if event == "open":
            if arguments[2] & os.O_APPEND:
                return self._append(site, path)
            # `get_file` rewrites its record of an archive.
            is_own |= path.startswith("/dev/") or path.endswith(".extracted")
            return None if is_own else self._open(site, path, arguments[2])
        # `rmtree` has been judged when it removes files relative to a descriptor.
        if site.is_direct and not is_own and arguments[-1] in (None, -1):
            if self._has_trained or self._was_moved(path):
                _reject(site, f"remove or move {path}")
        if event == "os.rename" and not self._has_trained:
            self._created.add(_absolute(arguments[1]))
        return None

    def _open(self, site: Site, path: str, flags: int) -> None:
        if not flags & (os.O_WRONLY | os.O_RDWR):
            self._read.add(path)
        elif (path in self._read or not flags & os.O_CREAT) and os.path.isfile(path):
            if self._has_trained or os.path.getmtime(path) > self._started_at:
                _reject(site, f"rewrite {path}")
            self._created.add(path)
        elif self._is_stale() and os.path.isfile(path) and not self._is_private(path):
            raise UnrepeatableError(
                f"A worker that is catching up would overwrite {path} at {site}, but lacks the trained weights. Pass "
                "--checkpoints, or guard that code with `if tf.distribute.get_strategy().is_leader`."
            )
        else:
            self._created.add(path)

    def _append(self, site: Site, path: str) -> None:
        if not self._is_private(path):
            _reject(site, f"append to {path}", "repeats its lines")

    def _is_private(self, path: str) -> bool:
        # Until the first Keras loop, one worker runs at a time, so a file that it has created has only its lines.
        own = self._temporaries if self._has_trained else self._temporaries | self._created
        is_own = not own.isdisjoint(paths.lineage(path)) or ranks.is_in_name(path, self._rank)
        return is_own or bool(re.search(rf"^/dev/|[./]lock$|(?<!\d){os.getpid()}(?!\d)", path))

    def guard_databases(self, sqlite3: ModuleType) -> None:
        """Has SQLite refuse the statements that an append would be refused for. It has no audit event for them."""
        original = sqlite3.connect
        changes = (sqlite3.SQLITE_INSERT, sqlite3.SQLITE_UPDATE, sqlite3.SQLITE_DELETE)

        @functools.wraps(original)
        def connect(*args: Any, **kwargs: Any) -> Any:
            connection = original(*args, **kwargs)
            if call_sites.find(sys._getframe()) is None or not (path := _file_of(connection)):
                return connection
            if not (self._has_trained or os.path.getsize(path)):
                self._created.add(path)

            def authorize(
                action: int, table: str | None, _: object, database: str | None, *__: object
            ) -> int:
                is_change = action in changes and database == "main" and not str(table).startswith("sqlite_")
                if not is_change or self._is_suspended or self._is_leader() or self._is_private(path):
                    return sqlite3.SQLITE_OK
                # SQLite discards the exceptions of this function, and raises "not authorized".
                site = call_sites.line_in(traceback.walk_stack(sys._getframe()))
                logging.error(
                    "Every elastic worker would repeat the change of %s at %s. %s", path, site, _REMEDY
                )
                return sqlite3.SQLITE_DENY

            connection.set_authorizer(authorize)
            return connection

        vars(sqlite3)["connect"] = vars(sqlite3.dbapi2)["connect"] = connect

    def _was_moved(self, path: str) -> bool:
        """Returns whether another worker has put older data at a path."""
        if self._has_run_a_command or not os.path.exists(path):
            return False
        return os.path.getmtime(path) < self._started_at < os.path.getctime(path)


def _file_of(connection: Any) -> str:
    """Returns the path of a database, or "" if it is in memory."""
    path = os.fsdecode(next(connection.execute("pragma database_list"))[2])
    return path if os.path.isfile(path) else ""


def _absolute(path: Any) -> str:
    return os.path.abspath(os.fsdecode(path))


def _warn(site: Site, action: str) -> None:
    logging.log_first_n(logging.WARNING, "Every elastic worker %s at %s. %s", 1, action, site, _REMEDY)


def _reject(site: Site, action: str, effect: str = "can destroy data") -> None:
    raise UnrepeatableError(f"Every elastic worker would {action} at {site}, which {effect}. {_REMEDY}")
