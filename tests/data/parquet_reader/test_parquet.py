"""`data.parquet` yields the rows that were written, in every ordinary form, or one error that names the file."""

import datetime
import decimal
import math
import pathlib
import sys
import uuid

import fsspec
import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
import tensorflow as tf

from tfdist_ext._src.data.parquet_reader import files, schema, storage
from tfdist_ext.data import parquet

pytestmark = pytest.mark.quick
ROWS = {
    "id": list(range(7)),
    "word": [b"a", b"", "é".encode(), b"a", b"b" * 300, b"c", b""],
    "score": [0.5, 1.5, -2.0, 0.0, 4.0, 5.0, 6.25],
    "tags": [[b"x"], [], [b"y", b"z"], [], [b""], [b"x"], [b"w"] * 3],
}


def table(**replaced):
    text = {
        "word": pa.array(ROWS["word"], pa.string()),
        "tags": pa.array(ROWS["tags"], pa.list_(pa.string())),
    }
    return pa.table(ROWS | text | replaced)


def write(path, content, **options):
    path.parent.mkdir(parents=True, exist_ok=True)
    if isinstance(content, bytes):
        path.write_bytes(content)
    else:
        pq.write_table(content if isinstance(content, pa.Table) else pa.table(content), path, **options)
    return str(path)


def rows_of(dataset):
    rows = {name: [] for name in dataset.element_spec}
    for batch in dataset:
        for name, value in batch.items():
            rows[name] += value.to_list() if isinstance(value, tf.RaggedTensor) else value.numpy().tolist()
    return rows


def failure(*arguments, **options):
    with pytest.raises((ValueError, tf.errors.InvalidArgumentError)) as raised:
        list(parquet(*arguments, **options))
    assert "Traceback" not in str(raised.value)
    return str(raised.value).replace("\\'", "'")


@pytest.fixture
def small_chunks(monkeypatch):
    monkeypatch.setattr(files, "_CHUNK_ROWS", 4)


def test_batches_have_named_tensors_and_a_known_length(tmp_path):
    path = write(tmp_path / "a [1].parquet", table(), row_group_size=3)
    dataset = parquet(pathlib.Path(path), 3)
    assert dataset.element_spec == {
        "id": tf.TensorSpec([None], tf.int64),
        "word": tf.TensorSpec([None], tf.string),
        "score": tf.TensorSpec([None], tf.float64),
        "tags": tf.RaggedTensorSpec([None, None], tf.string),
    }
    assert rows_of(dataset) == ROWS
    assert (len(dataset), [len(batch["id"]) for batch in dataset]) == (3, [3, 3, 1])
    whole = parquet(path, 3, ["tags", "id"], drop_remainder=True)
    assert [spec.shape[0] for spec in whole.element_spec.values()] == [3, 3]
    assert rows_of(whole) == {"tags": ROWS["tags"][:6], "id": ROWS["id"][:6]}


def test_the_forms_of_ordinary_writers_give_the_same_rows(tmp_path, small_chunks):
    plain = table()
    forms = [
        (plain, {"compression": "zstd", "data_page_version": "2.0", "row_group_size": 2}),
        (
            plain.select(["tags", "score", "word", "id"]),
            {"flavor": "spark", "use_compliant_nested_type": False},
        ),
        (table(word=plain["word"].dictionary_encode(), __index_level_0__=ROWS["id"]), {}),
        (
            table(
                word=plain["word"].cast("large_string"), tags=plain["tags"].cast(pa.large_list(pa.binary()))
            ),
            {},
        ),
        (table(id=plain["id"].cast("int32"), score=plain["score"].cast("float32")), {"store_schema": False}),
        *[(plain.slice(0, 0), {}), (pa.table({}), {})] * 3,
        (plain, {"use_dictionary": False, "write_statistics": False}),
    ]
    for index, (content, options) in enumerate(forms):
        write(tmp_path / f"data_{index}.parquet", content, **options)
    for name in ("_SUCCESS", "_metadata", ".data_0.parquet.crc", "_temporary/0/part-0.parquet", "a_$folder$"):
        write(tmp_path / name, b"not rows")
    expected = {name: values * 6 for name, values in ROWS.items()}
    assert rows_of(parquet(tmp_path, 5)) == rows_of(parquet(f"{tmp_path}/**", 64)) == expected
    origins = rows_of(parquet(f"{tmp_path}/*", 5, ["__file__", "__row__"]))
    assert origins["__row__"] == ROWS["id"] * 6
    assert origins["__file__"][::7] == [f"{tmp_path}/data_{i}.parquet".encode() for i in (0, 1, 2, 3, 4, 11)]


def test_partition_folders_are_columns(tmp_path):
    for index, folder in enumerate(
        ["day=2/site=a%2Fb", "day=10/site=007", "day=10/site=__HIVE_DEFAULT_PARTITION__"]
    ):
        write(tmp_path / "ok=true" / folder / "part-0", {"id": [index, index]})
    assert rows_of(parquet(tmp_path, 4, defaults={"site": "?"})) == {
        "id": [0, 0, 1, 1, 2, 2],
        "day": [2, 2, 10, 10, 10, 10],
        "site": [b"a/b", b"a/b", b"007", b"007", b"?", b"?"],
        "ok": [True] * 6,
    }
    assert "column 'site' has nulls" in failure(tmp_path, 4)


def test_nulls_get_their_defaults(tmp_path):
    first = {
        "n": [1, None],
        "x": [None, 2.0],
        "s": ["a", None],
        "b": [None, b"\xff\0"],
        "l": [None, [1, None]],
    }
    write(tmp_path / "0", first)
    write(tmp_path / "1", {"n": [3.0], "x": [None], "s": [None], "l": [[]]})
    rows = rows_of(parquet(tmp_path, 2, defaults={"n": -1, "b": b"\xfe", tf.string: "", tf.int64: 9}))
    np.testing.assert_equal(rows.pop("x"), [math.nan, 2.0, math.nan])
    assert rows == {
        "n": [1, -1, 3],
        "s": [b"a", b"", b""],
        "b": [b"\xfe", b"\xff\0", b"\xfe"],
        "l": [[], [1, 9], []],
    }
    optional = {"n": tf.TensorSpec([None], tf.int32), "s": tf.RaggedTensorSpec([None], tf.string)}
    assert rows_of(parquet(tmp_path, 2, optional)) == {"n": [[1], [], [3]], "s": [[b"a"], [], []]}


def test_columns_are_converted_exactly(tmp_path):
    moment = datetime.datetime(1970, 1, 2, microsecond=5)
    content = {
        "time": pa.array([moment] * 2, pa.timestamp("ns", "UTC")),
        "date": [moment.date()] * 2,
        "price": [decimal.Decimal("1.25")] * 2,
        "key": [1e15, math.nan],
        "code": pa.array([b"ab", None], pa.binary(2)),
        "vector": [[1, 2], None],
        "nested": [[[1], []], []],
        "points": pa.array([[[1, 2]], []], pa.list_(pa.list_(pa.int8(), 2))),
    }
    write(tmp_path / "0", content)
    write(tmp_path / "1", content, use_deprecated_int96_timestamps=True, store_schema=False)
    columns = dict.fromkeys(content) | {
        "price": tf.float32,
        "key": tf.string,
        "vector": tf.TensorSpec([2], tf.float32),
        "points": tf.TensorSpec([None, 2], tf.int8),
    }
    dataset = parquet(tmp_path, 3, columns, defaults={"key": "none", "code": "", "vector": 0})
    assert dataset.element_spec["vector"] == tf.TensorSpec([None, 2], tf.float32)
    assert rows_of(dataset) == {
        "time": [86_400_000_005] * 4,
        "date": [86_400_000_000] * 4,
        "price": [1.25] * 4,
        "key": [b"1000000000000000", b"none"] * 2,
        "code": [b"ab", b""] * 2,
        "vector": [[1, 2], [0, 0]] * 2,
        "nested": [[[1], []], []] * 2,
        "points": [[[1, 2]], []] * 2,
    }


def whole_file():
    sink = pa.BufferOutputStream()
    pq.write_table(pa.table({"a": [1]}), sink)
    return sink.getvalue().to_pybytes()


@pytest.mark.parametrize(
    ("second", "options", "problem"),
    [
        (b"", {}, ": the Parquet data is truncated or corrupt (its 0 bytes"),
        (whole_file()[:-9], {}, ": the Parquet data is truncated"),
        (whole_file()[:-200] + b"\xff" * 192 + whole_file()[-8:], {}, ": the Parquet data is truncated"),
        (b"a,b\n1,2\n", {}, ": it is not a Parquet file"),
        ({"b": [1]}, {"columns": ["a"], "defaults": {tf.int64: 0}}, ": it lacks the column 'a'"),
        (pa.table([[1], [2]], ["a", "a"]), {}, ": it has several columns named 'a'"),
        ({"a": ["x"]}, {}, ": column 'a' has the type string, but int64 in"),
        (
            {"a": [decimal.Decimal(1)]},
            {},
            ": column 'a' has the type decimal128(1, 0), which TensorFlow lacks",
        ),
        ({"a": [{"x": 1}]}, {}, ": column 'a' has the unsupported type struct"),
        ({"a": [[1]]}, {"columns": {"a": tf.TensorSpec([], tf.int64)}}, ": column 'a' has the type list"),
        ({"a": [1, 2, 3, None]}, {}, ", row 4: column 'a' has nulls"),
        (
            {"a": [1.5]},
            {"columns": {"a": tf.int64}},
            ", rows 1 to 1: column 'a' cannot be converted from double",
        ),
        ({"a": [2]}, {"columns": {"a": tf.bool}}, ", rows 1 to 1: column 'a' cannot be converted from int64"),
        ({"a": [2**53 + 1]}, {"columns": {"a": tf.float64}}, ", rows 1 to 1: column 'a' cannot be converted"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_an_unreadable_file_is_named(second, options, problem, tmp_path):
    write(tmp_path / "0", {"a": [1]})
    path = write(tmp_path / "1", second, row_group_size=2)
    assert f"Cannot read {path}{problem}" in failure(tmp_path, 2, **options)


def test_other_mistakes_are_reported(tmp_path):
    path = write(tmp_path / "a" / "0", table())
    assert "no file has the columns ['Id']" in failure(path, 2, ["Id"])
    assert "row 2: column 'tags' has a list of length 0" in failure(
        path, 2, {"tags": tf.TensorSpec([1], tf.string)}
    )
    assert "there are no rows" in failure(write(tmp_path / "empty", table().slice(0, 0)), 2)
    for name, value in dict(batch_size=0, columns="id", shard=(2, 2), seed=None, shuffle=1000).items():
        assert f"Argument `{name}`" in failure(path, **{"batch_size": 2, name: value})
    for defaults in ({"id": 0.5}, {"id": "0"}, {"word": 0}, {"other": 0}):
        assert "default" in failure(path, 2, defaults=defaults)
    write(tmp_path / "a" / "_delta_log" / "0.json", b"{}")
    assert "Delta Lake table" in failure(tmp_path / "a", 2)
    with pytest.raises(FileNotFoundError, match="No data file matches"):
        parquet(f"{tmp_path}/b*", 2)


def test_a_missing_pyarrow_names_the_extra(monkeypatch):
    monkeypatch.setitem(sys.modules, "pyarrow", None)
    with pytest.raises(ModuleNotFoundError, match="`parquet` extra"):
        parquet("a.parquet", 2)


def test_a_corrupt_page_is_reported_with_its_rows(tmp_path, small_chunks):
    path = write(tmp_path / "a", table(), row_group_size=3)
    with open(path, "r+b") as file:
        file.seek(pq.read_metadata(path).row_group(1).column(0).data_page_offset)
        file.write(b"\xff" * 16)
    assert f"Cannot read {path}, rows 4 to 7: the Parquet data is truncated or corrupt" in failure(path, 2)


@pytest.mark.full
def test_a_changed_byte_of_the_footer_never_crashes_the_reader(tmp_path):
    content = pathlib.Path(write(tmp_path / "whole", table(), store_schema=False)).read_bytes()
    outcomes = set()
    for index in range(len(content) - int.from_bytes(content[-8:-4], "little") - 8, len(content)):
        path = write(
            tmp_path / str(index), content[:index] + bytes([content[index] ^ 2]) + content[index + 1 :]
        )
        try:
            (file,), columns = schema.inspect([path], None, {})
            outcomes.add(sum(map(len, files.chunks(file, 0, {column.name for column in columns}))))
        except ValueError as error:
            outcomes.add(str(error).startswith(f"Cannot read {path}"))
    assert outcomes == {7, True}


@pytest.mark.parametrize("num_read", [0, 1])
def test_a_file_that_is_replaced_is_reported(num_read, tmp_path, small_chunks):
    path = write(tmp_path / "a", {"id": range(100)})
    batches = iter(parquet(path, 4))
    for _ in range(num_read):
        next(batches)
    pathlib.Path(write(tmp_path / "b", {"id": range(100, 200)})).replace(path)
    with pytest.raises(tf.errors.InvalidArgumentError, match=f"{path}: the file has changed"):
        list(batches)


@pytest.mark.parametrize("scheme", ["file", "memory"])
def test_urls(scheme, tmp_path):
    content = pathlib.Path(write(tmp_path / "local", table(), row_group_size=3)).read_bytes()
    folder = f"{scheme}://{tmp_path if scheme == 'file' else ''}/{uuid.uuid4().hex}"
    for name in ("day=1/part-0", "day=1/_SUCCESS"):
        with fsspec.open(f"{folder}/{name}", "wb") as file:
            file.write(content)
    for pattern in (folder, f"{folder}/*/*"):
        assert rows_of(parquet(pattern, 4)) == ROWS | {"day": [1] * 7}


def test_a_failure_of_the_storage_is_retried_and_is_not_damage(tmp_path, monkeypatch):
    dataset, read, failures = parquet(write(tmp_path / "a", table()), 7), storage._Local.read, []

    def unreliable(*arguments):
        if failures:
            raise failures.pop()
        return read(*arguments)

    monkeypatch.setattr(storage._Local, "read", unreliable)
    monkeypatch.setattr(storage, "RETRY_SECONDS", (0, 0))
    failures += [OSError(5, "Input/output error"), TimeoutError()]
    assert rows_of(dataset) == ROWS and not failures
    failures += [OSError(5, "Input/output error")] * 3
    with pytest.raises(tf.errors.UnknownError, match="Cannot reach .*Input/output error") as raised:
        list(dataset)
    assert "corrupt" not in str(raised.value)
    assert rows_of(dataset) == ROWS


@pytest.mark.parametrize(
    ("row_group_size", "shards"),
    [
        (1000, [range(17), range(17, 34), range(34, 50)]),
        (
            10,
            [
                [*range(10), *range(30, 37)],
                [*range(10, 20), 37, 38, 39, *range(46, 50)],
                [*range(20, 30), *range(40, 46)],
            ],
        ),
    ],
)
def test_shards_are_even_whatever_the_row_groups(row_group_size, shards, tmp_path, small_chunks):
    path = write(tmp_path / "a", {"id": range(50)}, row_group_size=row_group_size)
    for index, expected in enumerate(shards):
        assert rows_of(parquet(path, 5, shard=(3, index)))["id"] == list(expected)
    assert sorted(rows_of(parquet(path, 5, shard=(3, 1), shuffle=True))["id"]) == list(shards[1])
    assert not list(parquet(path, 5, shard=(51, 50)))


def test_the_shuffle_depends_on_the_seed_and_the_pass_only(tmp_path, small_chunks):
    ids = list(range(60))
    path = write(tmp_path / "a", {"id": ids, "copies": [[i] * (i % 3) for i in ids]}, row_group_size=10)

    def passes(batch_size, seed):
        dataset = parquet(path, batch_size, shuffle=True, seed=seed, shuffle_buffer_size=25)
        found = [rows_of(dataset) for _ in range(2)]
        assert all(one["copies"] == [[i] * (i % 3) for i in one["id"]] for one in found)
        return [one["id"] for one in found]

    first, second = passes(8, 2)
    assert sorted(first) == sorted(second) == ids
    # The first window holds two and a half row groups, which differ between the passes.
    assert len({i // 10 for i in first[:25]}) == 3 and set(first[:25]) != set(second[:25])
    assert np.count_nonzero(np.diff(first) == 1) < 15
    assert passes(7, 2) == [first, second] != passes(8, 1)


def test_interleaved_iterators_decode_each_block_once(tmp_path, small_chunks, monkeypatch):
    path, opened, chunks = write(tmp_path / "a", {"id": range(80)}, row_group_size=20), [], files.chunks
    monkeypatch.setattr(files, "chunks", lambda *arguments: opened.append(arguments[1]) or chunks(*arguments))
    dataset = parquet(path, 2, shuffle=True, shuffle_buffer_size=10)
    assert len(list(zip(dataset, dataset, strict=True))) == 40
    assert sorted(opened) == [0, 0, 1, 1, 2, 2, 3, 3]


def test_memory_does_not_follow_the_row_group(tmp_path):
    def peak_bytes(num_rows):
        values = np.random.default_rng(0).random(num_rows)
        path = write(tmp_path / str(num_rows), {"x": values}, use_dictionary=False, data_page_size=1 << 16)
        before = pa.total_allocated_bytes()
        return max(pa.total_allocated_bytes() - before for _ in parquet(path, 8192))

    # The values of the larger file take 8 MB. One chunk, its copy, a page and a buffer take about 0.3 MB.
    assert 0 < peak_bytes(100_000) < 1 << 20
    assert peak_bytes(1_000_000) < 1 << 20
