"""Ordinary forms of a click log give the same examples, and damaged ones give an error with the location."""

import codecs
import gzip
import zlib

import numpy as np
import pyarrow.parquet
import pytest
import tensorflow as tf

from examples.click_ranking.criteo import columns, errors, files
from examples.click_ranking.criteo.columns import NAMES
from tfdist_ext._src.parameter_server.data.worker_dataset import WorkerDataset

ROWS = [
    [
        row % 2,
        *((row * 5 + column) % 9 - 1 or None for column in range(13)),
        *(str(10**10 * (row + 1) + column) if (row + column) % 5 else None for column in range(26)),
    ]
    for row in range(7)
]
COLUMNS = dict(zip(NAMES, map(list, zip(*ROWS, strict=True)), strict=True))
ZERO_BASED = ["Click", *(f"int_{i}" for i in range(13)), *(f"cat_{i}" for i in range(26))]


def text(rows=ROWS, missing="", template="{}", separator="\t"):
    lines = (separator.join(missing if v is None else template.format(v) for v in row) + "\n" for row in rows)
    return "".join(lines).encode()


def table(convert=lambda name, values: values, **replaced):
    return pyarrow.table({name: convert(name, values) for name, values in COLUMNS.items()} | replaced)


def write(path, content):
    path.parent.mkdir(parents=True, exist_ok=True)
    if isinstance(content, bytes):
        path.write_bytes(content)
    else:
        pyarrow.parquet.write_table(content, path, row_group_size=3)
    return str(path)


def assert_examples(dataset, rows):
    features, labels = zip(*dataset.as_numpy_iterator(), strict=True)
    assert np.vstack(labels).tolist() == [row[:1] for row in rows]
    counts = np.log1p([[max(v or 0, 0) for v in row[1:14]] for row in rows])
    np.testing.assert_allclose(np.vstack([x["counts"] for x in features]), counts, rtol=1e-6)
    words = [[(v or "").encode(errors="surrogateescape") for v in row[14:]] for row in rows]
    assert np.vstack([x["ids"] for x in features]).tolist() == words
    return [len(batch) for batch in labels]


def failure(paths, shard=(1, 0)):
    with pytest.raises((ValueError, tf.errors.InvalidArgumentError)) as raised:
        list(files.read(paths, 64, 10, shard))
    return errors.message_of(raised.value)


@pytest.mark.full
def test_a_directory_of_parts_in_ordinary_forms_gives_the_clean_examples(tmp_path):
    header = text([NAMES])
    forms = [
        text(),
        text()[:-1],
        b"\n" + text() + b"\n \n",
        codecs.BOM_UTF8 + text().replace(b"\n", b"\r\n"),
        codecs.BOM_UTF8 + header + text(ROWS[:3]) + codecs.BOM_UTF8 + header + text(ROWS[3:]),
        text([ZERO_BASED, *ROWS]),
        text([range(40), *ROWS]),
        text([NAMES, *ROWS], missing='""', template='"{}"'),
        text([[bool(row[0]), *(v and f"{v:e}" for v in row[1:14]), *row[14:]] for row in ROWS]),
        *(text(missing=word) for word in columns.MISSING),
        gzip.compress(header + text(ROWS[:3])) + gzip.compress(text(ROWS[3:])),
        text(separator=","),
        text([[None] * 40, NAMES, *ROWS[:3], ['""'] * 40, *ROWS[3:], [None] * 3], separator=","),
        text(
            [[None] * 41, [*NAMES, "a, b"], *([*row, '"a; b"'] for row in ROWS), [None] * 41], separator=";"
        ),
        text([[*NAMES, "note"], *([*row, '"a, ""b"""'] for row in ROWS)], separator=","),
        text([["site", *NAMES], *(["a", *row] for row in ROWS)]),
        text([[*row[:14], *(f" {v or 'NULL'}  " for v in row[14:])] for row in ROWS]),
        text([[*row[:-1], f"{row[-1] or ''} "] for row in ROWS]),
        table(),
        table(C1=[f" {v or ''} " for v in COLUMNS["C1"]], note=[{"a": 1}] * 7),
        table().select(sorted(NAMES)),
        table(__index_level_0__=list(range(7))).rename_columns([*ZERO_BASED, "__index_level_0__"]),
        table(lambda _, values: np.array(values, float)),
        table(lambda _, values: pyarrow.array(values).dictionary_encode(), label=[bool(r[0]) for r in ROWS]),
        table(lambda _, values: [None if v is None else int(v) for v in values]),
        table(lambda _, values: ["\\N" if v is None else str(v) for v in values]),
        text([[index, *row[::-1]] for index, row in zip(["", *range(7)], [NAMES, *ROWS], strict=True)]),
    ]
    empty = [b"", b"\n", header, gzip.compress(b""), table().slice(0, 0), pyarrow.table({})]
    for index, content in enumerate(forms + empty):
        write(tmp_path / f"day={index // 10}" / f"part-{index:02}", content)
    for name in ("_SUCCESS", "day=0/.part-00.crc", "day=0/_metadata", "_temporary/0/part-00", ".DS_Store"):
        write(tmp_path / name, b"not examples")
    assert files.find(f"{tmp_path}/*") == files.find(str(tmp_path))
    sizes = assert_examples(files.read([str(tmp_path)], 5, None), ROWS * len(forms))
    assert set(sizes[:-1]) == {5}


def test_an_unused_column_is_reported_once(caplog):
    for location in "ab":
        assert columns.positions(["user agent", *NAMES], location) == tuple(range(1, 41))
    assert caplog.text.count("Ignoring the columns 'user agent'") == 1


@pytest.mark.full
def test_quoted_csv_categories_equal_the_clean_ones(tmp_path):
    rows = [[*row[:-2], 'a"b', 'c, "d"'] for row in ROWS]
    content = text([[*row[:-2], '"a""b"', '"c, ""d"""'] for row in ROWS], separator=",")
    assert_examples(files.read([write(tmp_path / "a.csv", content)], 4, None), rows)


@pytest.mark.full
@pytest.mark.parametrize("missing", ["", "NULL"])
def test_tsv_categories_need_not_be_utf8(missing, tmp_path):
    rows = [[*row[:-1], "\udcff\udcfe"] for row in ROWS]
    content = text([[*row[:-1], "?"] for row in ROWS], missing).replace(b"?", b"\xff\xfe")
    assert_examples(files.read([write(tmp_path / "_named.tsv", content)], 4, None), rows)


@pytest.mark.full
def test_shards_alternate_over_the_examples_of_all_files(tmp_path):
    paths = [
        write(tmp_path / "a", text([NAMES, *ROWS]) + b"\n"),
        write(tmp_path / "b", gzip.compress(text())),
    ]
    for index, sizes in enumerate([[2, 2, 1], [2, 2, 1], [2, 2]]):
        assert assert_examples(files.read(paths, 2, None, (3, index)), (ROWS * 2)[index::3]) == sizes


@pytest.mark.full
def test_workers_of_parameter_servers_read_the_files_themselves(tmp_path):
    paths = [write(tmp_path / "a.tsv", text()), write(tmp_path / "b.gz", gzip.compress(text()))]
    paths.append(write(tmp_path / "c.parquet", table()))
    dataset = WorkerDataset.from_function(
        lambda context: files.read(paths, 2, 10, (2, context.input_pipeline_id)), 2
    )
    assert dataset.fed_by_chief is None


def full(*values):
    return pytest.param(*values, marks=pytest.mark.full)


@pytest.mark.parametrize(
    ("column", "value", "cause"),
    [
        (2, "it's é", "I2 is `it's é`: a count that is not a finite number"),
        full(13, "inf", "I13 is `inf`: a count"),
        full(1, "1e39", "I1 is `1e39`: a count"),
        full(1, "1,5", "I1 is `1,5`: a count"),
        *(full(0, v, f"label is `{v}`: an example without a label") for v in ("-1", "2", "NaN", "", "yes")),
        full(39, "a\tb", "expected 40 columns, found 41"),
    ],
)
def test_a_damaged_line_is_reported_with_its_file_and_number(column, value, cause, tmp_path):
    row = [*ROWS[0][:column], value, *ROWS[0][column + 1 :]]
    path = write(tmp_path / "b [1].tsv", text([NAMES]) + b"\n" + text() * 300 + text([row, *ROWS]))
    message = failure([write(tmp_path / "a.tsv", text()), path], shard=(2, 1))
    assert message.startswith(f"Cannot read {path}, line 2103: {cause}")


def with_count(value, row=ROWS[0]):
    return [*row[:5], value, *row[6:]]


@pytest.mark.parametrize(
    ("separator", "count"),
    [
        (";", "2.331"),
        *(full(separator, "2.331") for separator in "\t,"),
        *(full(";", v) for v in ("-12.000", "1.234.567", "2,331", "1.234,5", "2 331", "2\u202f331", "2'331")),
    ],
)
def test_a_count_with_digit_grouping_is_reported(separator, count, tmp_path):
    rows = [NAMES, [*ROWS[0][:-1], "0.5"], with_count(count)]  # A category shows nothing about the counts.
    path = write(tmp_path / "b.csv", text(rows, separator=separator))
    decimal = write(tmp_path / "a.csv", text([NAMES, with_count(0.5)], separator=separator))
    assert (
        failure([decimal, path]) == f"Cannot read {path}, line 3: I5 is `{count}`: {columns.SEPARATED_NUMBER}"
    )


@pytest.mark.parametrize(("other", "template"), [(0.125, "{}"), full(3.0, '"{}"'), full(1234.567, "{}")])
def test_three_decimals_are_read_if_another_count_has_a_decimal_point(other, template, tmp_path):
    rows = [with_count(2.331), *ROWS, with_count(other)]
    path = write(tmp_path / "a.csv", text(rows, template=template, separator=";"))
    assert_examples(files.read([path], 4, None), rows)


def unfinished_gzip(content):
    compressor = zlib.compressobj(wbits=31)
    return compressor.compress(content) + compressor.flush(zlib.Z_SYNC_FLUSH)


DAMAGED = {
    "flushed.gz": (unfinished_gzip(text()), ", line 8: the gzip data is truncated"),
    "checksum.gz": (gzip.compress(text())[:-8] + bytes(8), ", line 8: the gzip data is truncated or corrupt"),
    "header.tsv": (
        text([[*NAMES[:-1], "site"], *ROWS]),
        ", line 1: unknown columns 'site'; missing columns C26",
    ),
    "mac.csv": (text([NAMES, *ROWS], separator=";").replace(b"\n", b"\r"), ", line 1: lines end with a bare"),
    "mac.gz": (
        gzip.compress(text().replace(b"\n", b"\r")),
        ", line 1: lines end with a bare carriage return",
    ),
    "mixed.tsv": (text([NAMES]) + text().replace(b"\n", b"\r"), ", line 2: lines end with a bare"),
    "unicode.txt": (text().decode().encode("utf-16"), ": the text is encoded as UTF-16"),
    "empty.tsv": (text([NAMES]), ": there are no examples"),
    "truncated.parquet": (b"PAR1" + bytes(100), ": the Parquet data is truncated"),
    "positions.parquet": (
        table(x=COLUMNS["C1"]).rename_columns([*map(str, range(41))]),
        ": unknown columns '40'",
    ),
    "repeated.parquet": (table(int_1=COLUMNS["I1"]), ": repeated columns 'int_1'"),
    "nested.parquet": (table(C3=[[1]] * 7), ": column 'C3' has the type list"),
    "label.parquet": (table(label=[0, 1, 0, 1, -1, 0, 0]), ", row 5: label is `-1`"),
}
SLOW_DAMAGED = {
    "truncated.tsv": (text()[:-100], ", line 7: expected 40 columns, found 3"),
    "commas.csv": (text(separator=",") + b"0,1\n", ", line 8: expected 40 columns, found 2."),
    "semicolons.csv": (text(separator=";") + b"0;1\n", ", line 8: expected 40 columns, found 2."),
    "bars.csv": (text(separator="|"), ", line 1: expected 40 columns, found 1."),
    "first.tsv": (b"x" + text(), ", line 1: label is `x0`"),
    "nan.parquet": (table(label=[0, np.nan, *[1] * 5]), ", row 2: label is `nan`"),
    "infinite.parquet": (table(I4=[*[1] * 6, -np.inf]), ", row 7: I4 is `-inf`"),
    "words.parquet": (table(I4=["1", "", "2", "many", *"345"]), ", row 4: I4 is `many`"),
}


@pytest.mark.parametrize("name", [*DAMAGED, *map(full, SLOW_DAMAGED)])
def test_a_damaged_file_is_reported(name, tmp_path):
    content, expected = (DAMAGED | SLOW_DAMAGED)[name]
    path = write(tmp_path / name, content)
    assert failure([path]).startswith(f"Cannot read {path}{expected}")


@pytest.mark.full
def test_a_corrupt_parquet_page_is_reported_with_its_rows(tmp_path):
    path = write(tmp_path / "a.parquet", table())
    with open(path, "r+b") as file:
        file.seek(pyarrow.parquet.read_metadata(path).row_group(1).column(0).data_page_offset)
        file.write(b"\xff" * 16)
    assert failure([path]).startswith(
        f"Cannot read {path}, rows 1 to 7: the Parquet data is truncated or corrupt"
    )


def test_digit_grouping_is_reported_in_text_columns_of_parquet_only(tmp_path):
    def file(name, **counts):
        content = table()
        for column, value in counts.items():
            content = content.set_column(content.column_names.index(column), column, [[value] * len(content)])
        return write(tmp_path / name, content)

    path = file("a.parquet", I1=2.331, I2="2.331")
    assert failure([path]) == f"Cannot read {path}, row 1: I2 is `2.331`: {columns.SEPARATED_NUMBER}"


def test_other_errors_are_not_reported_as_damage():
    assert errors.message_of(tf.errors.InvalidArgumentError(None, None, "assertion failed: [x > 0.]")) is None
