"""What a dataset reads, as plain data that its graph carries to the workers, and the order of its rows."""

from __future__ import annotations

import dataclasses
import functools
import heapq
import json
import zlib

import numpy as np

from tfdist_ext._src.step.inputs import fingerprints

FILE_COLUMN, ROW_COLUMN = "__file__", "__row__"


class UnreadableError(ValueError):
    """The content of a file cannot be read as requested, so a restart would not help."""

    def __init__(self, location: str, problem: str) -> None:
        super().__init__(location, problem)

    def __str__(self) -> str:
        return "Cannot read " + ": ".join(self.args)


@dataclasses.dataclass(frozen=True, kw_only=True)
class Column:
    """A tensor of a batch.

    Attributes:
        name: The name of the column.
        dtype: The name of its TensorFlow dtype.
        shape: The shape of one example. The ragged dimensions are None, and come first.
        default: What replaces a null, or None. Bytes are decoded as Latin-1.
    """

    name: str
    dtype: str
    shape: list[int | None]
    default: bool | int | float | str | None


@dataclasses.dataclass(frozen=True, kw_only=True)
class File:
    """A file with at least one row.

    Attributes:
        path: Its path or URL.
        fingerprint: Of its footer, which has the sizes and statistics of all row groups.
        blocks: The first row group, the last one plus 1, and the number of rows of each block. A block is decoded
            from its start, and holds one row group or several small ones.
    """

    path: str
    fingerprint: str
    blocks: list[list[int]]


@dataclasses.dataclass(frozen=True, kw_only=True)
class Plan:
    """The rows and columns of a dataset.

    Attributes:
        files: In the order of reading.
        columns: The tensors of a batch.
        num_shards: Among how many shards the rows are divided.
        shard: The index of this one.
        num_rows: The rows of this shard.
        last_batch: The position at which the last batch starts.
        window_rows: How many consecutive rows are shuffled together; 0 for the order of the files.
    """

    files: list[File]
    columns: list[Column]
    num_shards: int
    shard: int
    num_rows: int
    last_batch: int
    window_rows: int

    def to_bytes(self) -> bytes:
        """Serializes the plan."""
        return zlib.compress(json.dumps(dataclasses.asdict(self)).encode())

    @classmethod
    def from_bytes(cls, content: bytes) -> Plan:
        """Reverses `to_bytes`."""
        fields = json.loads(zlib.decompress(content))
        fields["files"] = [File(**file) for file in fields["files"]]
        fields["columns"] = [Column(**column) for column in fields["columns"]]
        return cls(**fields)

    @functools.cached_property
    def fingerprint(self) -> int:
        """A positive int64 that identifies the files and their order, wherever they are stored."""
        return int(fingerprints.of_bytes("".join(file.fingerprint for file in self.files).encode()), 16) >> 1

    @functools.cached_property
    def groups(self) -> list[list[Column]]:
        """The columns that are passed to TensorFlow as one array: the dense ones of one dtype and shape."""
        groups: dict[object, list[Column]] = {}
        for column in self.columns:
            key = column.name if None in column.shape else (column.dtype, *column.shape)
            groups.setdefault(key, []).append(column)
        return list(groups.values())

    @functools.cached_property
    def output_dtypes(self) -> list[str]:
        """For each group: its row splits, then its values. Strings are one serialized tensor."""
        dtypes = []
        for column, *_ in self.groups:
            dtypes += [*["int64"] * column.shape.count(None), column.dtype]
        return dtypes

    @functools.cached_property
    def pieces(self) -> np.ndarray:
        """The parts of blocks in this shard, in the order of the files: `[file, block, first row, rows]` each.

        A block goes to the shard with the fewest rows so far, and is divided only if that shard becomes full. The
        shards thus advance through the files together, and decode few rows of each other.
        """
        blocks = [(f, b, one[2]) for f, file in enumerate(self.files) for b, one in enumerate(file.blocks)]
        total, pieces = sum(size for _, _, size in blocks), []
        loads = [(0, shard) for shard in range(self.num_shards)]
        for file, block, size in blocks:
            first = 0
            while first < size:
                load, shard = heapq.heappop(loads)
                room = shard_size(total, self.num_shards, shard) - load
                count = min(size - first, room)
                if count and shard == self.shard:
                    pieces.append((file, block, first, count))
                if count < room:
                    heapq.heappush(loads, (load + count, shard))
                first += count
        return np.array(pieces)

    def permutation(self, size: int, seed: int, window: int) -> np.ndarray:
        """Returns the order of the rows of a window, or that of the pieces for window -1."""
        # NumPy keeps the streams of bit generators stable across releases, but not that of `Generator.permutation`.
        keys = np.random.PCG64([seed % 2**64, self.shard, window + 1]).random_raw(size)
        # The index in the low bits makes the keys distinct, and sorting values is faster than `argsort`.
        mask = np.uint64(2 ** size.bit_length() - 1)
        return (np.sort(keys & ~mask | np.arange(size, dtype=np.uint64)) & mask).astype(np.int64)


def shard_size(num_rows: int, num_shards: int, shard: int) -> int:
    """Returns the number of rows of a shard."""
    return len(range(shard, num_rows, num_shards))
