"""Decodes the footer and the rows of one file, and distinguishes damage from failures of its storage."""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import io
from collections.abc import Iterator, Set

import pyarrow as pa
import pyarrow.parquet as pq

from tfdist_ext._src.data.parquet_reader import arrays, fields, storage
from tfdist_ext._src.data.parquet_reader.plan import File, UnreadableError
from tfdist_ext._src.step.inputs import fingerprints

_MAGIC, _ENCRYPTED_MAGIC = b"PAR1", b"PARE"
_TAIL_BYTES = 64 << 10
# Per column. Without a buffer, Arrow reads the whole column of a row group at once.
_LOCAL_BUFFER_BYTES, _REMOTE_BUFFER_BYTES = 64 << 10, 1 << 20
_CHUNK_ROWS, _CHUNK_BYTES = 16_384, 16 << 20
_CORRUPT = "the Parquet data is truncated or corrupt ({}). Copy or write the file again."


@dataclasses.dataclass(frozen=True, kw_only=True)
class Footer:
    """The metadata of one version of a file.

    Attributes:
        size: Of the file.
        fingerprint: See `File`.
        blocks: See `File`.
        columns: See `fields.of_schema`.
        metadata: Arrow's object. Its column chunks must not be accessed: that aborts the process if they are damaged.
    """

    size: int
    fingerprint: str
    blocks: list[list[int]]
    columns: dict[str, fields.Field | None]
    metadata: pq.FileMetaData


def read_footer(path: str) -> Footer:
    """Returns the footer of the current version of a file.

    Raises:
        UnreadableError: It is not a complete Parquet file.
        OSError: The storage failed.
    """
    system = storage.of(path)
    return _footer(path, *storage.retried(path, lambda: system.status(path)))


@functools.lru_cache(maxsize=8)
def _footer(path: str, size: int, version: str) -> Footer:
    source = _Source(path, size)
    tail = source.fetch(size - _TAIL_BYTES, size)
    if tail.endswith(_ENCRYPTED_MAGIC):
        raise UnreadableError(path, "the file is encrypted. Write it without Parquet's encryption.")
    length = int.from_bytes(tail[-8:-4], "little") + 8
    if not tail.endswith(_MAGIC) or length + len(_MAGIC) > size:
        if _MAGIC.startswith(source.fetch(0, len(_MAGIC))):
            raise UnreadableError(path, _CORRUPT.format(f"its {size} bytes do not end in a footer"))
        raise UnreadableError(
            path, "it is not a Parquet file. Remove it, or pass a pattern that excludes it."
        )
    content = tail[-length:] if length <= len(tail) else source.fetch(size - length, size)
    with source.decoding(path):
        reader = pq.ParquetFile(pa.BufferReader(_MAGIC + content), coerce_int96_timestamp_unit="us")
        return Footer(
            size=size,
            fingerprint=fingerprints.of_bytes(content),
            blocks=_blocks(reader.metadata),
            columns=fields.of_schema(reader.schema_arrow),
            metadata=reader.metadata,
        )


def _blocks(metadata: pq.FileMetaData) -> list[list[int]]:
    sizes = [metadata.row_group(index).num_rows for index in range(metadata.num_row_groups)]
    # Some writers leave the total at 0.
    if metadata.num_rows not in (0, sum(sizes)) or min(sizes, default=0) < 0:
        raise ValueError("the sizes of the row groups do not add up")
    blocks: list[list[int]] = []
    for index, size in enumerate(sizes):
        if blocks and blocks[-1][2] + size <= _CHUNK_ROWS:
            blocks[-1][1:] = index + 1, blocks[-1][2] + size
        elif size:
            blocks.append([index, index + 1, size])
    return blocks


def chunks(file: File, block: int, names: Set[str]) -> Iterator[pa.RecordBatch]:
    """Yields the rows of a block in chunks of bounded size, with those of the named columns that the file has.

    Raises:
        UnreadableError: The file is damaged, or has changed since the dataset was created.
        OSError: The storage failed.
    """
    footer = _unchanged_footer(file)
    first, end, num_rows = file.blocks[block]
    before = sum(one[2] for one in file.blocks[:block])
    present = {name: field for name, field in footer.columns.items() if field and name in names}
    leaves = sorted({leaf for field in present.values() for leaf in field.leaves})
    is_remote = storage.is_url(file.path)
    num_bytes = sum(footer.metadata.row_group(index).total_byte_size for index in range(first, end))
    # One request replaces one for each small column, unless most of them are not needed.
    is_compact = is_remote and num_bytes <= _CHUNK_BYTES and 4 * len(leaves) >= footer.metadata.num_columns
    source = _Source(file.path, footer.size, num_bytes if is_compact else 0)
    location = f"{file.path}, rows {before + 1} to {before + num_rows}"
    with _reporting(file, location), source.decoding(location):
        opened = pq.ParquetFile(
            source,
            metadata=footer.metadata,
            buffer_size=_REMOTE_BUFFER_BYTES if is_remote else _LOCAL_BUFFER_BYTES,
            pre_buffer=False,
            coerce_int96_timestamp_unit="us",
            page_checksum_verification=True,
        )
        size = max(1, min(_CHUNK_ROWS, _CHUNK_BYTES * num_rows // max(1, num_bytes)))
        # `ParquetFile.iter_batches` selects by dotted names, which are ambiguous and depend on the writer.
        batches = opened.reader.iter_batches(
            size, range(first, end), column_indices=leaves, use_threads=False
        )
    while num_rows:
        with _reporting(file, location), source.decoding(location):
            if (chunk := next(batches, None)) is None or chunk.num_rows > num_rows:
                raise ValueError("the number of rows differs from that in the footer")
            if any(field.path[1:] or field.leaves[1:] for field in present.values()):
                values = [
                    fields.extracted(chunk[field.path[0]], field.path[1:], name, names)
                    for name, field in present.items()
                ]
                chunk = pa.record_batch(values, list(present))
        num_rows -= chunk.num_rows
        if not num_rows:
            _unchanged_footer(file)
        # Outside any handler: a partial pass is closed at exit, when the names of exceptions may be cleared.
        yield chunk


@contextlib.contextmanager
def _reporting(file: File, location: str) -> Iterator[None]:
    """Adds the location to errors about values, and reports a replaced file instead of its apparent damage."""
    try:
        yield
    except arrays.ConversionError as error:
        raise UnreadableError(location, str(error)) from None
    except UnreadableError:
        _unchanged_footer(file)
        raise


def _unchanged_footer(file: File) -> Footer:
    footer = read_footer(file.path)
    if footer.fingerprint != file.fingerprint:
        raise UnreadableError(
            file.path,
            "the file has changed since the dataset was created, or differs between hosts. Write new data to new "
            "files, and create the dataset again.",
        )
    return footer


class _Source(io.RawIOBase):
    """A file for Arrow to read. It records failures of the storage, because Arrow raises `OSError` for damage too."""

    def __init__(self, path: str, size: int, read_ahead_bytes: int = 0) -> None:
        self._path, self._size, self._storage = path, size, storage.of(path)
        self._position, self._read_ahead_bytes = 0, read_ahead_bytes
        self._fetched = 0, b""
        self._failure: OSError | None = None

    def fetch(self, start: int, stop: int) -> bytes:
        start, stop = max(0, start), min(stop, self._size)
        if start >= stop:
            return b""
        offset, content = self._fetched
        if start < offset or stop > offset + len(content):
            end = min(max(stop, start + self._read_ahead_bytes), self._size)
            try:
                content = storage.retried(self._path, lambda: self._storage.read(self._path, start, end))
            except OSError as error:
                self._failure = error
                raise
            offset, _ = self._fetched = start, content
        return content[start - offset : stop - offset]

    @contextlib.contextmanager
    def decoding(self, location: str) -> Iterator[None]:
        """Reports Arrow's errors as damage, unless the storage or the memory has caused them."""
        try:
            yield
        except MemoryError:
            raise
        except (OSError, ValueError, pa.ArrowException) as error:
            if self._failure is not None:
                raise self._failure from self._failure.__cause__
            cause = str(error).partition("\n")[0].rstrip(". ")
            raise UnreadableError(location, _CORRUPT.format(cause)) from None

    def readable(self) -> bool:
        return True

    def seek(self, offset: int, whence: int = io.SEEK_SET) -> int:
        self._position = offset + (0, self._position, self._size)[whence]
        return self._position

    def read(self, size: int = -1) -> bytes:
        content = self.fetch(self._position, self._size if size < 0 else self._position + size)
        self._position += len(content)
        return content
