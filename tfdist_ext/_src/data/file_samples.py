"""Samples the input files of a pipeline, so that tasks can detect a stale copy without reading it whole.

Copies agree if they hold the same examples. Line endings, compression headers and the order of the features of a
`tf.train.Example` can differ between hosts that each prepared their copy, and are ignored.
"""

from __future__ import annotations

import contextlib
import functools
import itertools
import os
import random
import stat
import time
import zlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import tensorflow as tf
from google.protobuf.message import DecodeError  # type: ignore[import-untyped]

from tfdist_ext._src.base import compat, task_comparison
from tfdist_ext._src.data import graph_fingerprints
from tfdist_ext._src.step.inputs import fingerprints

_MAX_FILES, _MIN_FILES = 1024, 16
# Slow storage, such as a mounted bucket, gets fewer samples.
_BUDGET_SECONDS = 2.0
_HEAD_BYTES, _TAIL_BYTES, _MAX_RECORD_BYTES = 64 << 10, 8 << 10, 4 << 20
_MAX_PATH_BYTES, _MAX_AFFIXES = 4096, 16
# A TFRecord has its length and a checksum before it, and another checksum after it.
_RECORD_HEADER_BYTES, _RECORD_FOOTER_BYTES = 12, 4

Samples = Mapping[str, Sequence[Any]]
"""By position in the list of files: the path, followed by the fields of a `Sample` if the file is readable."""


class Sample(NamedTuple):
    """The size of a file, a fingerprint of its ends, and "crlf", "compressed" or ""."""

    size: int
    fingerprint: str
    encoding: str


def of_pipeline(dataset: tf.data.Dataset) -> dict[str, str]:
    """Returns `select` of the local files of a pipeline."""
    return local(select(compat.source_strings(dataset), dataset)) if compat.reads_files(dataset) else {}


def sharded_lists(dataset: tf.data.Dataset, num_pipelines: int) -> list[tf.Tensor]:
    """Returns the lists of files that a dataset function divides among all input pipelines with `shard`."""
    shards = compat.shard_steps(dataset) if compat.reads_files(dataset) else []
    return [
        names for step, count, _ in shards if count == num_pipelines for names in compat.source_strings(step)
    ]


def select(lists: Sequence[tf.Tensor], dataset: tf.data.Dataset) -> dict[str, str]:
    """Returns the paths to sample by their position in lists of names. All tasks choose the same positions."""
    sizes = [names.shape.num_elements() for names in lists]
    positions = random.Random(0).sample(range(sum(sizes)), min(sum(sizes), _MAX_FILES))
    paths: dict[str, str] = {}
    for names, (start, end) in zip(lists, itertools.pairwise([0, *itertools.accumulate(sizes)]), strict=True):
        if own := [position for position in positions if start <= position < end]:
            chosen = tf.gather(tf.reshape(names, [-1]), [position - start for position in own]).numpy()
            found = {
                str(at): os.fsdecode(name[:_MAX_PATH_BYTES]) for at, name in zip(own, chosen, strict=True)
            }
            paths |= completed(found, lambda: affixes(dataset))
    return {str(at): paths[str(at)] for at in positions}


def affixes(dataset: tf.data.Dataset) -> list[str]:
    """Returns the string constants of a pipeline's functions, which may complete a name to a path."""
    texts = [b""]
    for stage in compat.dataset_nodes(dataset, compat.reader_inputs):
        for function in compat.dataset_functions(stage):
            constants = (node for node in graph_fingerprints.nodes_of(function.graph) if node.op == "Const")
            texts += [text for node in constants for text in node.attr["value"].tensor.string_val[:1]]
            captured = function.captured_inputs
            texts += [one.numpy() for one in captured if one.dtype == tf.string and one.shape.rank == 0]
    return [os.fsdecode(text[:_MAX_PATH_BYTES]) for text in dict.fromkeys(texts)][:_MAX_AFFIXES]


def completed(names: Mapping[str, str], candidates: Callable[[], Sequence[str]]) -> dict[str, str]:
    """Adds the `affixes` that turn the first name into a file of this host, as in `root + name + ".png"`."""
    first, prefix, suffix = next(iter(names.values())), "", ""
    if "://" not in first and not os.path.isfile(first):
        texts = candidates()
        pairs = itertools.product([*texts, *(f"{text}/" for text in texts if text)], texts)
        prefix, suffix = next((pair for pair in pairs if os.path.isfile(first.join(pair))), ("", ""))
    return {at: prefix + name + suffix for at, name in names.items()}


def local(paths: Mapping[str, str]) -> dict[str, str]:
    """Drops the URLs from the result of `select`, because they name the same object on every host."""
    return {at: name for at, name in paths.items() if "://" not in name.removeprefix("file://")}


def read(paths: Mapping[str, str], clock: Callable[[], float] = time.monotonic) -> Samples:
    """Samples the result of `select`, in its order, until the time budget is spent."""
    samples: dict[str, list[Any]] = {}
    deadline = clock() + _BUDGET_SECONDS
    for position, name in paths.items():
        if len(samples) >= _MIN_FILES and clock() > deadline:
            break
        samples[position] = [name, *(sample(name) or ())]
    return samples


def sample(name: str) -> Sample | None:
    """Returns the sample of a regular file, or None if it cannot be read."""
    path = name.removeprefix("file://")
    with contextlib.suppress(OSError, ValueError, zlib.error, tf.errors.OpError):
        if "://" in path:
            with tf.io.gfile.GFile(path, "rb") as file:
                return _sample(file, file.size())
        if stat.S_ISREG((status := os.stat(path)).st_mode):
            return _sample_local(
                path, status.st_size, (status.st_ino, status.st_mtime_ns, status.st_ctime_ns)
            )
    return None


def agree(one: Sequence[Any], other: Sequence[Any]) -> bool:
    """Returns whether two readable entries of `Samples` are copies of one file."""
    a, b = Sample(*one[1:]), Sample(*other[1:])
    if a.fingerprint != b.fingerprint:
        return False
    if (
        a.encoding == b.encoding == "compressed"
    ):  # The header holds a file name, and compressors differ slightly.
        return abs(a.size - b.size) <= 256 + max(a.size, b.size) // 100
    return a.size == b.size or a.encoding != b.encoding


def require_same(records: Sequence[task_comparison.Record], samples: Sequence[Samples]) -> None:
    """Compares the files that several tasks could read. A host needs only the files that it reads.

    Raises:
        ConfigurationMismatchError: A file differs.
    """
    readable = [{at: entry for at, entry in of_task.items() if len(entry) > 1} for of_task in samples]
    found = [
        difference
        for difference in task_comparison.differences(readable, agree)
        if not task_comparison.may_differ(records, *(entry[0] for entry in difference.values))
    ]
    if not found:
        return
    first = min(found, key=lambda difference: int(difference.key))
    one, other = task_comparison.tasks_of(records, first)
    (path, size, *_), (_, other_size, *_) = first.values
    detail = f"has {size:,} bytes on {one} and {other_size:,} on {other}"
    if size == other_size:
        detail = f"has other contents on {other} than on {one}"
    more = f", and {len(found) - 1} more of the sampled files differ" if len(found) > 1 else ""
    pattern = os.path.join(os.path.dirname(path), f"*{os.path.splitext(path)[1]}") if more else path
    raise task_comparison.mismatch(
        records,
        first,
        field="input_files",
        problem=f"The input file `{path}` {detail}{more}.",
        remedy=f"Copy the same files to every host. {task_comparison.how_to_allow(pattern)}",
    )


@functools.lru_cache(maxsize=8 * _MAX_FILES)
def _sample_local(path: str, size: int, version: object) -> Sample:
    with open(path, "rb") as file:
        return _sample(file, size)


def _sample(file: Any, size: int) -> Sample:
    # Twice as much is read as is compared, so that enough remains without carriage returns.
    head = file.read(2 * _HEAD_BYTES)
    is_compressed, is_gzip = False, head.startswith(b"\x1f\x8b")
    stream = zlib.decompressobj(zlib.MAX_WBITS | 32)
    if is_gzip or head.startswith(b"\x78"):
        with contextlib.suppress(zlib.error):  # Uncompressed data can start with these bytes too.
            if content := stream.decompress(head, _HEAD_BYTES):
                head, is_compressed = content, True
    encoding = "compressed" if is_compressed else ""
    first_record = int.from_bytes(head[:8], "little") + _RECORD_HEADER_BYTES
    if len(head) < first_record <= _MAX_RECORD_BYTES:
        more = file.read(first_record)
        head += stream.decompress(stream.unconsumed_tail + more, first_record) if is_compressed else more
    if examples := list(_examples(head[: max(_HEAD_BYTES, first_record)])):
        return Sample(size, fingerprints.of_bytes(b"".join(examples)), encoding)
    # Compressed data ends with a checksum of the whole content.
    file.seek(max(0, size - (2 * _TAIL_BYTES if not is_compressed else 8 if is_gzip else 4)))
    tail = file.read(2 * _TAIL_BYTES)
    if not is_compressed and b"\r\n" in head and head.count(b"\r\n") == head.count(b"\n"):
        head, tail, encoding = head.replace(b"\r\n", b"\n"), tail.replace(b"\r\n", b"\n"), "crlf"
    return Sample(size, fingerprints.of_bytes(head[:_HEAD_BYTES] + tail[-_TAIL_BYTES:]), encoding)


def _examples(head: bytes) -> Iterator[bytes]:
    """Yields the complete examples at the start of a TFRecord file in a canonical form; nothing for other formats."""
    start = _RECORD_HEADER_BYTES
    while start < (end := start + int.from_bytes(head[start - 12 : start - 4], "little")) <= len(head):
        try:  # An `Example` is a valid `SequenceExample`.
            example = tf.train.SequenceExample.FromString(head[start:end])
        except DecodeError:
            return
        if not (example.context.feature or example.feature_lists.feature_list):
            return
        yield example.SerializeToString(deterministic=True)
        start = end + _RECORD_FOOTER_BYTES + _RECORD_HEADER_BYTES
