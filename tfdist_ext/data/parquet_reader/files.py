"""Decodes the footer and the rows of one file, and distinguishes damage from failures of its storage."""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import io
from collections.abc import Iterator, Sequence

import pyarrow as pa
import pyarrow.parquet as pq

from tfdist_ext.data import fingerprints
from tfdist_ext.data.parquet_reader import storage
from tfdist_ext.data.parquet_reader.plan import File, UnreadableError

_MAGIC, _ENCRYPTED_MAGIC = b"PAR1", b"PARE"
_TAIL_BYTES = 64 << 10
# Per column. Without a buffer, Arrow reads the whole column of a row group at once.
_LOCAL_BUFFER_BYTES, _REMOTE_BUFFER_BYTES = 64 << 10, 1 << 20
_ONE_REQUEST_BYTES = 32 << 20
_CHUNK_ROWS, _CHUNK_BYTES = 16_384, 8 << 20
_CORRUPT = "the Parquet data is truncated or corrupt ({}). Copy or write the file again."


@dataclasses.dataclass(frozen=True, kw_only=True)
class Footer:
    """The metadata of one version of a file."""

    size: int
    fingerprint: str
    metadata: pq.FileMetaData
    schema: pa.Schema

    def blocks(self) -> list[list[int]]:
        """Returns `File.blocks`."""
        blocks: list[list[int]] = []
        for index in range(self.metadata.num_row_groups):
            group = self.metadata.row_group(index)
            if blocks and blocks[-1][2] + group.num_rows <= _CHUNK_ROWS:
                blocks[-1][1:] = index + 1, blocks[-1][2] + group.num_rows
            elif group.num_rows:
                blocks.append([index, index + 1, group.num_rows])
        return blocks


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
            metadata=reader.metadata,
            schema=reader.schema_arrow,
        )


def chunks(file: File, block: int, names: Sequence[str]) -> Iterator[pa.RecordBatch]:
    """Yields the rows of a block in chunks of bounded size, with those of the named columns that the file has.

    Raises:
        UnreadableError: The file is damaged, or has changed since the dataset was created.
        OSError: The storage failed.
    """
    footer = _unchanged_footer(file)
    first, end, num_rows = file.blocks[block]
    before = sum(one[2] for one in file.blocks[:block])
    source, present = _Source(file.path, footer.size), set(footer.schema.names).intersection(names)
    try:
        with source.decoding(f"{file.path}, rows {before + 1} to {before + num_rows}"):
            parts = _column_chunks(footer.metadata, range(first, end), present)
            num_bytes = sum(part.total_uncompressed_size for part in parts)
            is_remote = storage.is_url(file.path)
            if is_remote and parts:
                source.preload(parts)
            reader = pq.ParquetFile(
                source,
                metadata=footer.metadata,
                buffer_size=_REMOTE_BUFFER_BYTES if is_remote else _LOCAL_BUFFER_BYTES,
                pre_buffer=False,
                coerce_int96_timestamp_unit="us",
                page_checksum_verification=True,
            )
            size = max(1, min(_CHUNK_ROWS, _CHUNK_BYTES * num_rows // max(1, num_bytes)))
            for chunk in reader.iter_batches(size, range(first, end), sorted(present), use_threads=False):
                num_rows -= chunk.num_rows
                if num_rows <= 0:
                    break
                yield chunk
            if num_rows:
                raise ValueError("the number of rows differs from that in the footer")
    except UnreadableError:
        _unchanged_footer(file)
        raise
    _unchanged_footer(file)
    yield chunk


def _unchanged_footer(file: File) -> Footer:
    footer = read_footer(file.path)
    if footer.fingerprint != file.fingerprint:
        raise UnreadableError(
            file.path,
            "the file has changed since the dataset was created, or differs between hosts. Write new data to new "
            "files, and create the dataset again.",
        )
    return footer


def _column_chunks(metadata: pq.FileMetaData, groups: range, names: set[str]) -> list[pq.ColumnChunkMetaData]:
    paths = (metadata.schema.column(index).path for index in range(metadata.num_columns))
    indices = [index for index, path in enumerate(paths) if path in names or path.partition(".")[0] in names]
    return [group.column(index) for group in map(metadata.row_group, groups) for index in indices]


class _Source(io.RawIOBase):
    """A file for Arrow to read. It records failures of the storage, because Arrow raises `OSError` for damage too."""

    def __init__(self, path: str, size: int) -> None:
        self._path, self._size, self._storage = path, size, storage.of(path)
        self._position = 0
        self._preloaded = 0, b""
        self._failure: OSError | None = None

    def fetch(self, start: int, stop: int) -> bytes:
        start, stop = max(0, start), min(stop, self._size)
        offset, content = self._preloaded
        if start >= stop or offset <= start < stop <= offset + len(content):
            return content[start - offset : stop - offset] if start < stop else b""
        try:
            return storage.retried(self._path, lambda: self._storage.read(self._path, start, stop))
        except OSError as error:
            self._failure = error
            raise

    def preload(self, parts: Sequence[pq.ColumnChunkMetaData]) -> None:
        """Fetches small column chunks that are close together with one request."""
        starts = [part.dictionary_page_offset or part.data_page_offset for part in parts]
        sizes = [part.total_compressed_size for part in parts]
        start, stop = max(0, min(starts)), max(map(sum, zip(starts, sizes, strict=True)))
        if stop - start <= min(_ONE_REQUEST_BYTES, 2 * sum(sizes)):
            self._preloaded = start, self.fetch(start, stop)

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
