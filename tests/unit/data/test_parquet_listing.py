"""A selection of Parquet files keeps its server and its partition types, and has no deleted rows unnoticed."""

import json

import fsspec
import pytest
import tensorflow as tf
from fsspec.implementations.local import LocalFileSystem
from fsspec.utils import infer_storage_options

from tests.unit.data.test_parquet import failure, rows_of, write
from tfdist_ext.data import parquet
from tfdist_ext.data.parquet_reader import storage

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


@pytest.mark.parametrize("kind", LOGS)
def test_no_part_of_a_table_with_a_log_is_listed(kind, tmp_path, monkeypatch, caplog):
    path = write(tmp_path / "table/data/day=1/a.parquet", {"id": [1]})
    write(tmp_path / "table" / LOGS[kind], b"{}")
    (tmp_path / "link").symlink_to(tmp_path / "table/data")
    monkeypatch.chdir(tmp_path / "table/data")
    parts = ("table", "table/data/day=1/", "table/data/day=*", "t*/**/*.parquet")
    absolute = [f"{start}{tmp_path}/{part}" for start in ("", "file://", SERVER) for part in parts]
    for selection in (*absolute, ".", "*/*", ["day=1"], tmp_path / "link"):
        assert f"{kind} table" in failure(selection, 1)
    assert rows_of(parquet([path], 1))["id"] == [1]
    assert (f"{kind} table" in caplog.text) == (kind != "Delta Lake")


def test_named_files_are_compared_with_the_delta_log(tmp_path, caplog):
    old, new, marked = (write(tmp_path / name, {"id": [1]}) for name in ("a b", "c", "d"))
    commits = [
        [{"add": {"path": "a%20b"}}, {"add": {"path": "d"}}],
        [{"add": {"path": "c"}}, {"remove": {"path": "a%20b"}}],
        [{"add": {"path": "d", "deletionVector": {"cardinality": 1}}}, {"remove": {"path": "d"}}],
    ]
    for version, actions in enumerate(commits):
        write(tmp_path / f"_delta_log/{version:020}.json", "\n".join(map(json.dumps, actions)).encode())
    for start in ("", SERVER):
        assert f"{old}: its Delta Lake table has removed it" in failure([start + old, start + new], 1)
    for path in (new, old, marked):
        assert len(parquet(path, 1)) == 1
        assert (f"includes rows of {path}" in caplog.text) == (path != new)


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
