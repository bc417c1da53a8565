"""Reads TSV and CSV files with TensorFlow operations only, so that workers of parameter servers can run them."""

import codecs
import csv
import dataclasses
import functools
import gzip
import re
import zlib
from collections.abc import Sequence

import tensorflow as tf

from examples.click_ranking.criteo import columns, errors, values
from examples.click_ranking.criteo.columns import NAMES, NUM_NUMBERS

_GZIP_MAGIC = b"\x1f\x8b"
_BLOCK_LINES, _BLOCK_BYTES = 2048, 1 << 20
# Spreadsheets export an empty row as its separators.
_EMPTY_LINE = r'(?:[\s,;]|"")*'
_FORMATS = "tab-, comma- or semicolon-separated UTF-8 text, optionally compressed with gzip, or Parquet"


@dataclasses.dataclass(frozen=True, kw_only=True)
class File:
    """A text file with at least one example.

    Attributes:
        path: Its path.
        is_gzip: Whether it is compressed.
        header: Its header line, or None.
        layout: The separator of the fields, their number, the position of each column of `NAMES`, and whether
            the file's first numbers show that a point is a decimal point.
    """

    path: str
    is_gzip: bool
    header: bytes | None
    layout: tuple[str, int, tuple[int, ...], bool]


def inspect(path: str) -> File | None:
    """Checks a file's header and compression. Returns None if it has no examples."""
    header, layout = None, ("\t", len(NAMES), tuple(range(len(NAMES))))
    with tf.io.gfile.GFile(path, "rb") as raw:
        is_gzip = raw.read(2) == _GZIP_MAGIC
        raw.seek(0)
        if is_gzip:
            _check_gzip(path, tf.io.gfile.stat(path).mtime_nsec)
        # `GFile.readline` has no size limit, and a file of another format may have no line breaks.
        start = (gzip.GzipFile(fileobj=raw) if is_gzip else raw).read(_BLOCK_BYTES)
    is_whole = len(start) < _BLOCK_BYTES
    if start.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
        raise errors.ClickLogError(path, "the text is encoded as UTF-16. Save the file as UTF-8.")
    lines = start.removeprefix(codecs.BOM_UTF8).split(b"\n")
    for number, line in enumerate(lines, 1):
        _check_line_ends(line, f"{path}, line {number}")
        line = line.replace(b"\r", b"")
        if re.fullmatch(_EMPTY_LINE.encode(), line) or line == header:
            continue
        if header is None:
            text = line.decode(errors="replace")
            separator = "\t" if "\t" in text else max("\t;,", key=re.sub('"[^"]*"', "", text).count)
            rows = csv.reader([text[: csv.field_size_limit()]], delimiter=separator)
            names = text.split("\t") if separator == "\t" else next(rows)
            if _is_header(names):
                header, layout = (
                    line,
                    (separator, len(names), columns.positions(names, f"{path}, line {number}")),
                )
                continue
            layout = separator, *layout[1:]
        break
    else:
        if is_whole:
            return None
    has_points = b"." in start and _has_decimal_points(lines if is_whole else lines[:-1], *layout)
    return File(path=path, is_gzip=is_gzip, header=header, layout=(*layout, has_points))


def _check_line_ends(line: bytes, location: str) -> None:
    """Rejects several rows in one line. TensorFlow ends lines only at LF, and drops every CR."""
    if sum(len(re.findall(b"[\t,;]", row)) >= len(NAMES) - 1 for row in line.split(b"\r")) > 1:
        raise errors.ClickLogError(
            location,
            "lines end with a bare carriage return (CR), as in the format CSV (Macintosh). Save the file with LF or "
            "CRLF line ends.",
        )


def _has_decimal_points(
    lines: Sequence[bytes], separator: str, num_fields: int, positions: Sequence[int]
) -> bool:
    """Returns whether a number has a point that cannot separate thousands, as in 0.125 or 3.0."""
    for line in lines:
        text = line.decode(errors="replace").replace("\r", "")
        if separator != "\t":
            text = re.sub('"[^"]*"', lambda quoted: quoted[0].replace(separator, "?"), text)
        fields = text.split(separator)
        for number in (fields[p].strip('" ') for p in positions[:NUM_NUMBERS] if len(fields) == num_fields):
            if "." in number and re.fullmatch(columns.NUMBER_PATTERN, number):
                if not re.fullmatch(columns.THOUSANDS_PATTERN, number):
                    return True
    return False


def _is_header(fields: list[str]) -> bool:
    # pandas numbers the columns of a table without names.
    if fields[-len(NAMES) :] == [str(position) for position in range(len(NAMES))]:
        return True
    texts = [field.strip('" ') for field in fields[:NUM_NUMBERS]]
    words = {v for v in texts if v not in columns.MISSING and not re.fullmatch(columns.NUMBER_PATTERN, v)}
    return len(words) > NUM_NUMBERS // 2


@functools.cache
def _check_gzip(path: str, mtime_nsec: int) -> None:
    """Decompresses each version of a file once, because TensorFlow reads a truncated one without an error."""
    num_lines = 0
    try:
        with tf.io.gfile.GFile(path, "rb") as raw, gzip.GzipFile(fileobj=raw) as file:
            while block := file.read1(_BLOCK_BYTES):
                num_lines += block.count(b"\n")
    except (EOFError, gzip.BadGzipFile, zlib.error) as error:
        raise errors.ClickLogError(
            f"{path}, line {num_lines + 1}",
            f"the gzip data is truncated or corrupt ({error}). Copy or write the file again.",
        ) from None


def read(files: Sequence[File], batch_size: int, shard: tuple[int, int]) -> tf.data.Dataset:
    """Returns batches of numbers `[batch, 14]` and categories `[batch, 26]` from files with the same layout."""
    num_shards, shard_index = shard
    paths = [file.path for file in files]
    headers = sorted({file.header for file in files if file.header})

    # AutoGraph has nothing to convert here, and would take seconds.
    @tf.autograph.experimental.do_not_convert
    def lines_of(file_index: tf.Tensor, file: tuple[tf.Tensor, tf.Tensor]) -> tf.data.Dataset:
        @tf.autograph.experimental.do_not_convert
        def examples_of(block_index: tf.Tensor, lines: tf.Tensor) -> tuple[tf.Tensor, tf.Tensor]:
            # Concatenated files have a byte order mark and a header at the start of each part.
            lines = tf.strings.regex_replace(lines, "^\ufeff", "")
            is_skipped = tf.strings.regex_full_match(lines, _EMPTY_LINE) | values.is_any_of(lines, headers)
            kept = tf.where(~is_skipped)[:, 0]
            numbers = block_index * _BLOCK_LINES + kept + 1
            return tf.gather(lines, kept), tf.stack([tf.fill(tf.shape(kept), file_index), numbers], 1)

        path, is_gzip = file
        lines = tf.data.TextLineDataset(path, tf.where(is_gzip, "GZIP", ""))
        return lines.batch(_BLOCK_LINES).enumerate().map(examples_of)

    @tf.autograph.experimental.do_not_convert
    def parse_share(lines: tf.Tensor, origins: tf.Tensor) -> tuple[tf.Tensor, tf.Tensor]:
        share = slice(shard_index, None, num_shards)
        separator, *layout, has_decimal_points = files[0].layout
        lines = lines[share] if separator == "\t" else _with_tabs(lines[share], separator)
        return tf.cond(
            tf.reduce_all(
                tf.strings.regex_full_match(lines, _plain_line_pattern(*layout, has_decimal_points))
            ),
            lambda: _parse_plain(lines, *layout),
            lambda: _parse(lines, origins[share], paths, *layout, has_decimal_points),
        )

    return (
        tf.data.Dataset.from_tensor_slices((paths, [file.is_gzip for file in files]))
        .enumerate()
        .flat_map(lines_of)
        .rebatch(batch_size * num_shards)
        .filter(lambda lines, _: tf.size(lines) > shard_index)
        .map(parse_share, num_parallel_calls=2)
    )


def _plain_line_pattern(num_fields: int, positions: Sequence[int], has_decimal_points: bool) -> str:
    """Returns a pattern for valid lines without quotes, words for missing values or spaces around a field."""
    initials = re.escape("".join(sorted({word[0] for word in columns.MISSING})))
    fields = [rf'([^\s\v"{initials}]([^\t]*[^\s\v])?)?'] * num_fields
    fields[positions[0]] = r"[01](\.0)?"
    for position in positions[1:NUM_NUMBERS]:
        fields[position] = r"(-?[0-9]{1,12}(\.[0-9]{1,12})?)?" if has_decimal_points else "(-?[0-9]{1,12})?"
    return r"\t".join(fields)


def _parse_plain(lines: tf.Tensor, num_fields: int, positions: Sequence[int]) -> tuple[tf.Tensor, tf.Tensor]:
    """Converts lines that match `_plain_line_pattern`, about twice as fast as `_parse`."""
    defaults = [[0.0] if position in positions[:NUM_NUMBERS] else [""] for position in range(num_fields)]
    fields = tf.io.decode_csv(lines, defaults, "\t", use_quote_delim=False)
    ordered = [fields[position] for position in positions]
    return tf.stack(ordered[:NUM_NUMBERS], 1), tf.stack(ordered[NUM_NUMBERS:], 1)


def _parse(
    lines: tf.Tensor,
    origins: tf.Tensor,
    paths: Sequence[str],
    num_fields: int,
    positions: Sequence[int],
    has_decimal_points: bool,
) -> tuple[tf.Tensor, tf.Tensor]:
    """Validates and converts lines. `origins` has the index in `paths` and the line number of each."""

    def location(row: tf.Tensor) -> tf.Tensor:
        return tf.gather(paths, origins[row, 0]) + ", line " + tf.as_string(origins[row, 1])

    # `decode_csv` is not used because its errors do not identify the line.
    split = tf.strings.split(lines, "\t")
    lengths = split.row_lengths()
    row = tf.argmax(lengths != num_fields)
    problem = (
        f"expected {num_fields} columns, found "
        + tf.as_string(lengths[row])
        + f". Restore or remove the line if it is truncated or damaged. Files must be {_FORMATS}."
    )
    with tf.control_dependencies([errors.check(lengths[row] == num_fields, location(row), problem)]):
        fields = tf.reshape(split.values, [-1, num_fields])
    # `\C` matches any byte, whereas `.` matches only valid UTF-8.
    fields = tf.cond(
        tf.reduce_any(tf.strings.regex_full_match(lines, r'\C*"\C*')),
        lambda: _unquoted(fields),
        lambda: fields,
    )
    numbers = values.numbers_of(
        tf.gather(fields, positions[:NUM_NUMBERS], axis=1), location, has_decimal_points
    )
    return numbers, values.categories_of(tf.gather(fields, positions[NUM_NUMBERS:], axis=1))


def _unquoted(fields: tf.Tensor) -> tf.Tensor:
    inner = tf.strings.regex_replace(fields, r'^ *"(\C*)" *$', r"\1")
    return tf.where(inner == fields, fields, tf.strings.regex_replace(inner, '""', '"'))


def _with_tabs(lines: tf.Tensor, separator: str) -> tf.Tensor:
    """Replaces the separators that are not within a quoted field."""
    ended = tf.strings.regex_replace(
        lines + separator, rf'( *"(?:""|[^"])*" *|[^{separator}]*){separator}', "\\1\t"
    )
    return tf.strings.substr(ended, tf.zeros_like(ended, tf.int32), tf.strings.length(ended) - 1)
