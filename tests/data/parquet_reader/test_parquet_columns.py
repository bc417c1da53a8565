"""Nested and converted Parquet columns have the stored values, or give an error that names them."""

import decimal
import pathlib

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
import tensorflow as tf

from tests.data.parquet_reader.test_parquet import failure, rows_of, write
from tfdist_ext._src.data.parquet_reader import files, schema
from tfdist_ext.data import parquet

pytestmark = pytest.mark.quick
VECTOR = pa.struct(
    {"type": pa.int8(), "size": pa.int32(), "indices": pa.list_(pa.int32()), "values": pa.list_(pa.float64())}
)
DENSE, SPARSE = (1, None, None, [1, 2, 3]), (0, 3, [0, 2], [4, 5])


@pytest.mark.parametrize("is_compliant", [True, pytest.param(False, marks=pytest.mark.full)])
def test_fields_have_dotted_names(is_compliant, tmp_path, monkeypatch):
    monkeypatch.setattr(files, "_CHUNK_ROWS", 2)
    entries = pa.map_(pa.string(), pa.struct({"a": pa.int64(), "b": pa.int64()}))
    content = {
        "user": [{"age": 31, "home": {"zip.code": 7}}, None, {"age": 5, "home": None}],
        "user.age": [1, 2, 3],
        "items": [[{"id": 1, "tags": [8, 9]}, None], None, [{"id": 2, "tags": []}]],
        "map": pa.array([None, [("x", (1, 2)), ("y", None)], [("z", (3, 4))]], entries),
    }
    path = write(tmp_path / "a", content, use_compliant_nested_type=is_compliant)
    expected = {
        "`user`.`age`": [31, -1, 5],
        "user.home.zip.code": [7, -1, -1],
        "user.age": [1, 2, 3],
        "items.id": [[1, -1], [], [2]],
        "items.tags": [[[8, 9], []], [], [[]]],
        "map.key": [[], [b"x", b"y"], [b"z"]],
        "map.value.a": [[], [1, -1], [3]],
        "map.value.b": [[], [2, -1], [4]],
    }
    assert rows_of(parquet(path, 2, defaults={tf.int64: -1})) == expected
    for name, values in expected.items():
        assert rows_of(parquet(path, 3, [name], defaults={tf.int64: -1})) == {name: values}
    assert "['items.id', 'items.tags']" in failure(path, 2, ["items"])
    assert "row 2: column 'user.home.zip.code' has nulls" in failure(path, 2, ["user.home.zip.code"])


def test_only_the_selected_fields_are_decoded(tmp_path):
    path = write(tmp_path / "a", {"s": [{"damaged": 1, "whole": 2}]})
    with open(path, "r+b") as file:
        file.seek(pq.read_metadata(path).row_group(0).column(0).data_page_offset)
        file.write(b"\xff" * 16)
    assert rows_of(parquet(path, 1, ["s.whole"])) == {"s.whole": [2]}
    assert "corrupt" in failure(path, 1, ["s.damaged"])


def test_fields_that_some_files_lack(tmp_path):
    write(tmp_path / "0", {"s": [{"a": 1}], "l": [[{"a": 1, "b": 2}]]})
    write(tmp_path / "1", {"s": [None], "l": [[{"a": 3}]]})
    assert rows_of(parquet(tmp_path, 2, ["s.a"], defaults={tf.int64: 0})) == {"s.a": [1, 0]}
    assert "its lists lack the field 'l.b'" in failure(tmp_path, 2, defaults={"l.b": 0})


def test_spark_vectors_are_dense(tmp_path):
    path = write(tmp_path / "a", {"v": pa.array([SPARSE, DENSE, None, (0, 3, [], [])], VECTOR)})
    assert rows_of(parquet(path, 3)) == {"v": [[4, 0, 5], [1, 2, 3], [], [0, 0, 0]]}
    fixed = parquet(path, 3, {"v": tf.TensorSpec([3], tf.float32)}, defaults={"v": 9})
    assert rows_of(fixed) == {"v": [[4, 0, 5], [1, 2, 3], [9, 9, 9], [0, 0, 0]]}
    assert "column 'v.values' has only the nonzero values" in failure(path, 3, ["v.values"])
    assert rows_of(parquet(path, 3, ["v.indices", "v.values"]))["v.values"] == [[4, 5], [1, 2, 3], [], []]
    path = write(tmp_path / "b", {"v": pa.array([DENSE], VECTOR)})
    assert rows_of(parquet(path, 3, ["v", "v.values"])) == {"v": [[1, 2, 3]], "v.values": [[1, 2, 3]]}


@pytest.mark.full
@pytest.mark.parametrize(
    ("size", "indices"), [(2**18, [0, 1]), (3, [0, 3]), (3, [1, 1]), (3, [0]), (None, [0, 1])]
)
def test_a_huge_or_invalid_sparse_vector_is_reported(size, indices, tmp_path):
    path = write(tmp_path / "a", {"v": pa.array([(0, size, indices, [4, 5]), DENSE], VECTOR)})
    assert "Read 'v.indices' and 'v.values' instead" in failure(path, 2)


def test_ids_do_not_merge_silently(tmp_path, caplog):
    ids = [2**53, 2**53 + 1]
    content = {
        "key": [*map(decimal.Decimal, ids)],
        "text": [*map(str, ids)],
        "wide": ids,
        "code": ["7", "007"],
    }
    path = write(tmp_path / "a", content)
    assert "{'key': tf.int64}" in failure(path, 2)
    assert rows_of(parquet(path, 2, {"key": tf.int64, "text": tf.int64})) == {"key": ids, "text": ids}
    for name, dtype in {"key": tf.float64, "text": tf.float64, "wide": tf.float16, "code": tf.int64}.items():
        assert f"column {name!r} cannot be converted" in failure(path, 2, {name: dtype})
    assert rows_of(parquet(path, 2, {"wide": tf.float32})) == {"wide": [2**53] * 2}
    assert "'wide' has integers of 2**24 or more" in caplog.text


def test_floats_are_the_nearest_ones(tmp_path):
    texts = ["123456789012345", "0.3", "0.333333333333333333"]
    decimals = pa.array(map(decimal.Decimal, texts), pa.decimal128(38, 18))
    path = write(tmp_path / "a", {"d": decimals, "h": [1, None, 3], "s": ["1e300", "2", "0.5"]})
    rows = rows_of(parquet(path, 3, {"d": tf.float64, "h": tf.float16, "s": tf.float64}, defaults={"h": 0.5}))
    assert rows == {"d": [*map(float, texts)], "h": [1, 0.5, 3], "s": [1e300, 2, 0.5]}


@pytest.mark.parametrize("dtype", [None, pytest.param(tf.float64, marks=pytest.mark.full)])
def test_times_are_rounded_down_to_microseconds(dtype, tmp_path):
    content = {
        "stamp": pa.array([1700000000122999907, -1], pa.timestamp("ns", "Asia/Tokyo")),
        "time": pa.array([1999, None], pa.time64("ns")),
        "coarse": pa.array([1, 2], pa.time32("ms")),
        "spans": pa.array([[2001, -2001], []], pa.list_(pa.duration("ns"))),
    }
    write(tmp_path / "0", content)
    write(tmp_path / "1", content | {"stamp": content["stamp"].take([0, 0])}, flavor="spark")
    assert rows_of(parquet(tmp_path, 4, dict.fromkeys(content, dtype), defaults={"time": 7})) == {
        "stamp": [1700000000122999, -1, 1700000000122999, 1700000000122999],
        "time": [1, 7] * 2,
        "coarse": [1000, 2000] * 2,
        "spans": [[2, -3], []] * 2,
    }


@pytest.mark.parametrize("variant", ["userid", pytest.param("user_id", marks=pytest.mark.full)])
def test_a_default_does_not_hide_another_spelling(variant, tmp_path):
    write(tmp_path / "0", {"userId": [1]})
    write(tmp_path / "1", {variant: [2]})
    assert f"'userId' as {variant!r}" in failure(tmp_path, 2, ["userId"], defaults={"userId": 0})
    assert rows_of(parquet(tmp_path, 2, defaults={"userId": 0, variant: 0})) == {
        "userId": [1, 0],
        variant: [0, 2],
    }


def test_a_footer_needs_no_total_of_rows(tmp_path):
    content = pathlib.Path(write(tmp_path / "a", {"id": range(7)})).read_bytes()
    # In Thrift's encoding: `num_rows` of 7, followed by a list of one row group.
    path = write(tmp_path / "b", content.replace(b"\x16\x0e\x19\x1c", b"\x16\x00\x19\x1c", 1))
    assert pq.read_metadata(path).num_rows == 0
    assert rows_of(parquet(path, 4)) == {"id": [*range(7)]}


def test_a_partial_pass_closes_after_the_interpreter_has_cleared_the_module(tmp_path, monkeypatch):
    monkeypatch.setattr(files, "_CHUNK_ROWS", 2)
    (file,), _ = schema.inspect([write(tmp_path / "a", {"id": range(9)})], None, {})
    chunks = files.chunks(file, 0, {"id"})
    assert len(next(chunks)) == 2
    for name in ("UnreadableError", "arrays", "pa"):
        monkeypatch.setattr(files, name, None)
    chunks.close()
    assert next(chunks, None) is None
