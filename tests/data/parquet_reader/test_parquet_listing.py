"""A selection of Parquet files keeps its server and its partition types, and has no deleted rows."""

import json
import os

import fsspec
import pyarrow
import pytest
import tensorflow as tf
from fsspec.implementations.local import LocalFileSystem
from fsspec.utils import infer_storage_options

from tests.data.parquet_reader.test_parquet import failure, rows_of, write
from tfdist_ext._src.data.parquet_reader import storage
from tfdist_ext.data import parquet

pytestmark = pytest.mark.quick
SERVER = "mockserver://user@named:8020"
LOGS = {"Delta Lake": "_delta_log/0.json", "Hudi": ".hoodie/x", "Iceberg": "metadata/00001-a.metadata.json"}


class MockServer(LocalFileSystem):
    """Local files at URLs with a host, as in HDFS. Folders named `private` can be entered but not listed."""

    protocol = "mockserver"

    @classmethod
    def _strip_protocol(cls, path):
        return infer_storage_options(path)["path"].rstrip("/")

    @staticmethod
    def _get_kwargs_from_urls(path):
        assert path.startswith(SERVER)
        return {}

    def ls(self, path, **options):
        if path.rstrip("/").endswith("/private"):
            raise PermissionError(path)
        return super().ls(path, **options)


fsspec.register_implementation("mockserver", MockServer, clobber=True)


def test_a_pattern_keeps_its_server(tmp_path):
    path = write(tmp_path / "private/day=1/a.parquet", {"id": [1]})
    for pattern in ("*.parquet", "**"):
        dataset = parquet(f"{SERVER}{tmp_path}/private/day=1/{pattern}", 1, ["__file__", "day"])
        assert rows_of(dataset) == {"__file__": [f"{SERVER}{path}".encode()], "day": [1]}


@pytest.mark.parametrize("num_closed", [1, 2], ids=["log", "log and table"])
@pytest.mark.parametrize("kind", LOGS)
def test_a_log_that_cannot_be_listed_is_an_error(kind, num_closed, tmp_path, monkeypatch):
    path, log = write(tmp_path / "table/data/a.parquet", {"id": [1]}), tmp_path / "table" / LOGS[kind]
    write(log, b"{}")

    def listdir(folder, original=os.listdir):
        if folder in map(str, log.parents[:num_closed]):
            raise PermissionError(folder)
        return original(folder)

    monkeypatch.setattr(os, "listdir", listdir)
    with pytest.raises(OSError, match=f"Cannot list {log.parent} .* Get read access"):
        parquet([str(path)], 1)


@pytest.mark.parametrize("kind", LOGS)
def test_no_part_of_a_table_with_a_log_is_listed(kind, tmp_path, monkeypatch):
    path = write(tmp_path / "table/data/day=1/a.parquet", {"id": [1]})
    write(tmp_path / "table" / LOGS[kind], b"{}")
    (tmp_path / "link").symlink_to(tmp_path / "table/data")
    monkeypatch.chdir(tmp_path / "table/data")
    parts = ("table", "table/data/day=1/", "table/data/day=*", "t*/**/*.parquet")
    absolute = [f"{start}{tmp_path}/{part}" for start in ("", "file://", SERVER) for part in parts]
    for selection in (*absolute, ".", "*/*", ["day=1"], tmp_path / "link"):
        assert f"{kind} table" in failure(selection, 1)
    assert f"its {kind} " in failure([path], 1)  # The log does not have the file.


def commit(root, version, *actions):
    write(root / f"_delta_log/{version:020}.json", "\n".join(map(json.dumps, actions)).encode())


def ids_of(*paths):
    return rows_of(parquet(list(paths), 1))["id"]


def test_named_files_are_compared_with_the_delta_log(tmp_path):
    old, new, marked = (write(tmp_path / name, {"id": [n]}) for n, name in enumerate(("a b", "c", "d")))
    commit(tmp_path, 0, {"add": {"path": "a%20b"}}, {"add": {"path": "d"}})
    commit(tmp_path, 1, {"add": {"path": "c"}}, {"remove": {"path": "a%20b"}})
    commit(
        tmp_path, 2, {"add": {"path": "d", "deletionVector": {"cardinality": 1}}}, {"remove": {"path": "d"}}
    )
    for version in range(3, 110):
        commit(tmp_path, version, {"commitInfo": {}})
    for start in ("", SERVER):
        assert f"{old}: its Delta Lake table has removed it" in failure([start + old, start + new], 1)
        assert ids_of(start + new) == [1]
    assert "has removed it" in failure(old, 1)
    assert "with a deletion vector" in failure([new, marked], 1)
    assert ids_of(old, marked) == [0, 2]  # All of version 0.


@pytest.mark.parametrize("has_sidecar", [False, True])
def test_a_delta_log_may_begin_with_a_checkpoint(tmp_path, has_sidecar):
    kept, removed, vacuumed = (write(tmp_path / name, {"id": [n]}) for n, name in enumerate("abc"))
    added = {"add": pyarrow.array([{"path": "a"}, {"path": "b"}, None])}
    if has_sidecar:
        write(tmp_path / "_delta_log/_sidecars/s.parquet", added)
        write(
            tmp_path / f"_delta_log/{5:020}.checkpoint.80a0-83e8.json", b'{"sidecar": {"path": "s.parquet"}}'
        )
    else:
        write(tmp_path / f"_delta_log/{5:020}.checkpoint.parquet", added)
    assert ids_of(kept, removed) == [0, 1] and "has removed it" in failure(vacuumed, 1)
    commit(tmp_path, 6, {"remove": {"path": "b"}})
    assert ids_of(kept) == [0] and "has removed it" in failure([kept, removed], 1)


def test_named_files_are_compared_with_the_iceberg_snapshots(tmp_path):
    snapshots = []

    def snapshot(*paths, num_delete_files=0):
        totals = {"data-files": len(paths), "files-size": sum(map(os.path.getsize, paths))}
        summary = {f"total-{key}": str(n) for key, n in (totals | {"delete-files": num_delete_files}).items()}
        snapshots.append({"snapshot-id": len(snapshots), "summary": summary})
        metadata = {"current-snapshot-id": len(snapshots) - 1, "snapshots": snapshots}
        write(tmp_path / f"metadata/v{len(snapshots) + 8}.metadata.json", json.dumps(metadata).encode())

    old, kept = (
        write(tmp_path / "data/a.parquet", {"id": [1, 2]}),
        write(tmp_path / "data/b.parquet", {"id": [3]}),
    )
    snapshot(old, kept)
    assert ids_of(old) == [1, 2]
    snapshot(kept)
    assert ids_of(kept) == [3] and "all its current files" in failure([old, kept], 1)
    new = write(tmp_path / "data/c.parquet", {"id": [4]})
    snapshot(kept, new)
    assert ids_of(kept, new) == [3, 4] and ids_of(old, kept) == [1, 2, 3]
    assert "all its current files" in failure([old, kept, new], 1)
    snapshot(kept, new, num_delete_files=1)
    assert "apply its delete files" in failure([kept, new], 1)


@pytest.mark.parametrize(("timeline", "completed"), [(".hoodie", ""), (".hoodie/timeline", "_999")])
def test_named_files_are_compared_with_the_hudi_timeline(tmp_path, timeline, completed):
    names = ("a1-0_0-1-1_100", "a1-0_0-2-2_200", "a1-0_0-3-3_400", "b1-0_0-1-1_100", "c1-0_0-1-1_100")
    old, new, pending, logged, clustered = (
        write(tmp_path / f"day/{name}.parquet", {"id": [n]}) for n, name in enumerate(names)
    )
    for name in ("100.inflight", f"100{completed}.commit", f"200{completed}.commit", "400.inflight"):
        write(tmp_path / timeline / name, b"")
    assert ids_of(new, logged, clustered) == [1, 3, 4]
    write(tmp_path / "day/.b1-0_100.log.1_0-2-2", b"")
    write(
        tmp_path / timeline / f"300{completed}.replacecommit",
        b'{"partitionToReplaceFileIds": {"day": ["c1-0"]}}',
    )
    assert ids_of(new) == [1] and "in log files" in failure(logged, 1)
    for path in (old, pending, clustered):
        assert "has replaced it or never committed it" in failure(path, 1)


def test_the_type_of_a_partition_does_not_depend_on_the_selection(tmp_path, monkeypatch):
    for folder in ("day=1/hour=07", "day=2/hour=10"):
        write(tmp_path / folder / "a", {"id": [1]})
    monkeypatch.chdir(tmp_path / "day=2")
    for selection in ("hour=10/a", f"{SERVER}{tmp_path}/day=2"):
        assert rows_of(parquet(selection, 2))["hour"] == [b"10"]
    assert rows_of(parquet(tmp_path, 2))["hour"] == [b"07", b"10"]
    assert rows_of(parquet(tmp_path, 2, {"hour": tf.int64})) == {"hour": [7, 10]}
    write(tmp_path / "day=3/hour=7/a", {"id": [1]})
    assert "would become the same integer" in failure(tmp_path, 2, {"hour": tf.int64})


def test_a_failure_outside_the_selection_is_a_warning(tmp_path, monkeypatch, caplog):
    def forbidden(self, path):
        raise OSError("Forbidden")

    monkeypatch.setattr(storage._Local, "names_in", forbidden)
    monkeypatch.setattr(storage, "RETRY_SECONDS", ())
    assert len(parquet(write(tmp_path / "a", {"id": [1]}), 1)) == 1
    assert f"{tmp_path}/_delta_log: Forbidden" in caplog.text
