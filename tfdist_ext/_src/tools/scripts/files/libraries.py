"""The handlers of common libraries that open files in native code."""

from __future__ import annotations

import contextlib
import functools
import os
import pathlib
import sys
import urllib.parse
from types import ModuleType
from typing import Any

from tfdist_ext._src.base import after_import
from tfdist_ext._src.tools.scripts.files import interception, paths
from tfdist_ext._src.tools.scripts.files.handlers import changes, fills, locates, opens, reads_later
from tfdist_ext._src.tools.scripts.files.interception import Call, Handler
from tfdist_ext._src.tools.scripts.files.opening import Access, is_complete, open_file
from tfdist_ext._src.tools.scripts.files.operations import Change
from tfdist_ext._src.tools.scripts.files.view import Role

MAX_COPIED_DATABASE_BYTES = 256 << 20
_held: dict[str, int] = {}


def _hdf5(call: Call) -> None:
    if call.kwargs.get("backing_store") is False:
        return call.run()
    modes = {None: Access.READ, "r": Access.READ, "r+": Access.UPDATE, "a": Access.UPDATE}
    access = modes.get(call.get("2 mode"), Access.CREATE)
    return open_file(call.view, call.place("1 name filename"), access, call.on("1 name filename"))


def _sqlite(call: Call) -> Any:
    """A repeating worker gets a copy of the database, or can only read it if it is large."""
    uri = urllib.parse.urlsplit(os.fsdecode(call.get("0 database")) if call.kwargs.get("uri") else "")
    if uri.scheme == "file":  # `shelve` uses one since Python 3.13.
        if uri.path in ("", ":memory:") or "mode=memory" in uri.query:
            return call.run()
        connect_to = call.on("0 database")

        def connect(path: str) -> Any:
            return connect_to(f"file:{urllib.parse.quote(os.fsencode(path))}?{uri.query}")

        call = Call(
            call.view, call.site, connect, (urllib.parse.unquote(uri.path, errors="surrogateescape"),), {}
        )
    view, given, run = call.view, call.get("0 database"), call.on("0 database")
    if given in ("", ":memory:") or (place := call.place("0 database")).role is Role.DIRECT:
        return locates("0 database")(call)
    is_large = (paths.stamp(place.path) or [0])[0] > MAX_COPIED_DATABASE_BYTES
    if place.role is Role.FIRST:
        if is_large and not view.recorder.time_of_change(place.path):
            view.recorder.unseen_effect()
            return call.run()
        if not paths.is_open(place.path):
            _merge_journal(place.path)
        return open_file(view, place, Access.UPDATE, run)
    own = [one["path"] for one in list(view.substitutes.values()) if one["real"] == place.path]
    if (replay := view.replay(place.owner)) and (outcome := replay.peek(place.key)) and "series" in outcome:
        if is_complete(view, place, outcome["series"]):
            connection = open_file(view, place, Access.UPDATE, run)
            _hold(place.path, view.substitutes[outcome["series"]["name"]]["path"])
            return connection
        own = []  # The first worker has filled it in a step that this one has skipped.
    if own or view.overlay.covers(place.path) or (not is_large and view.takes_over(place)):
        return run(own[-1] if own else place.present)
    if is_large:
        (connection := run(place.present)).execute("pragma query_only = true")
        return connection
    copy = view.overlay.claim(place.path, str(place.site))
    if os.path.isfile(place.path):
        with _connected(place.path) as real, _connected(copy) as target:  # The first worker may be writing.
            real.backup(target)
    return run(copy)


def _hold(path: str, copy: str) -> None:
    """Keeps the latest copy, because the garbage collector can close the first worker's connection later."""
    previous, _held[path] = _held.get(path), os.open(copy, os.O_RDONLY)
    if previous is not None:
        os.close(previous)


def _connected(path: str) -> contextlib.closing[Any]:
    return contextlib.closing(sys.modules["sqlite3"].connect(path))  # Python can be built without it.


def _merge_journal(path: str) -> None:
    """Makes the main file complete, which it is not after a kill, or while another program uses it."""
    if any(os.path.exists(path + suffix) for suffix in ("-wal", "-journal")) and os.path.isfile(path):
        with contextlib.suppress(sys.modules["sqlite3"].DatabaseError), _connected(path) as connection:
            connection.execute("pragma wal_checkpoint(full)")


def _arrow(handler: Handler) -> Handler:
    """With a remote `filesystem`, a path is not a local one."""

    def handle(call: Call) -> Any:
        systems = [type(one).__name__ for one in (*call.args, *call.kwargs.values())]
        is_remote = any(name.endswith("FileSystem") and name != "LocalFileSystem" for name in systems)
        is_remote |= bool(call.kwargs.get("storage_options"))
        return call.run() if is_remote else handler(call)

    return handle


def _expanding(handler: Handler) -> Handler:
    """The library replaces `~` itself."""

    def expand(value: Any) -> Any:
        is_in_home = isinstance(value, (str, pathlib.Path)) and str(value).startswith("~/")
        return os.path.expanduser(value) if is_in_home else value

    def handle(call: Call) -> Any:
        kwargs = {name: expand(value) for name, value in call.kwargs.items()}
        return handler(Call(call.view, call.site, call.original, tuple(map(expand, call.args)), kwargs))

    return handle


def _table_writer(call: Call) -> Any:
    if call.kwargs.get("lazy"):
        return call.run()
    is_tree = call.kwargs.get("partition_by") or call.kwargs.get("partition_cols")
    return (changes("1 file path", Change.CREATE) if is_tree else opens("1 file path"))(call)


_READS = opens("0 source input_file filename path", Access.READ)
_TABLE: dict[str, dict[str, Handler]] = {
    "h5py": {"File.__init__": _hdf5},
    "sqlite3": {"connect": _sqlite},
    "tables": {"File.__init__": _hdf5},
    "pandas": {
        "DataFrame.to_parquet DataFrame.to_feather DataFrame.to_orc": _arrow(_table_writer),
        "read_parquet read_feather read_orc": _arrow(_READS),
    },
    "pyarrow.parquet": {
        "ParquetWriter.__init__": _arrow(opens("1 where")),
        "ParquetFile.__init__": _arrow(opens("1 source", Access.READ)),
        "read_table": _arrow(_READS),
    },
    "pyarrow.dataset": {"write_dataset": _arrow(changes("1 base_dir", Change.CREATE))},
    "pyarrow.feather": {"write_feather": opens("1 dest"), "read_table": _READS},
    "pyarrow.ipc": {"RecordBatchFileWriter.__init__ RecordBatchStreamWriter.__init__": opens("1 sink")},
    "pyarrow.csv": {"write_csv": opens("1 output_file"), "read_csv": _READS},
    "polars": {
        "DataFrame.write_csv DataFrame.write_ipc DataFrame.write_json DataFrame.write_ndjson": _table_writer,
        "DataFrame.write_parquet LazyFrame.sink_csv LazyFrame.sink_parquet": _table_writer,
        "read_csv read_ipc read_json read_ndjson read_parquet": _READS,
        "scan_csv scan_ipc scan_ndjson scan_parquet": reads_later("0 source"),
    },
    "cv2": {"imwrite": opens("0 filename"), "imread": _READS},
    "safetensors.numpy": {"save_file": opens("1 filename"), "load_file": _READS},
    "safetensors.tensorflow": {"save_file": opens("1 filename"), "load_file": _READS},
    "huggingface_hub.file_download": {"hf_hub_download": fills("9 local_dir")},
    "huggingface_hub._snapshot_download": {"snapshot_download": fills("9 local_dir")},
}


def install() -> None:
    """Intercepts the functions of each library when it is imported."""
    for name, handlers in _TABLE.items():
        after_import.call(name, functools.partial(_replace, handlers))
    after_import.call("numpy.lib._datasource", _update_openers)


def _update_openers(module: ModuleType) -> None:
    """`loadtxt` and `savetxt` take `open` from a table."""
    vars(vars(module)["_file_openers"])["_file_openers"][None] = open


def _replace(handlers: dict[str, Handler], module: ModuleType) -> None:
    found, expands = [], module.__name__.startswith(("pandas", "polars", "pyarrow"))
    for names, handler in handlers.items():
        for kind, _, name in (one.rpartition(".") for one in names.split()):
            if (owner := vars(module).get(kind) if kind else module) is not None:
                found.append((owner, name, _expanding(handler) if expands else handler))
    interception.replace(found)
