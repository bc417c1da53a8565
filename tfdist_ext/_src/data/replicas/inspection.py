"""Who got which rows, and did two workers read the same ones? For looking into a run that learns strangely."""

from __future__ import annotations

import collections
import dataclasses
import hashlib
import io
import itertools
from collections.abc import Iterator
from typing import Any

import numpy as np
import tensorflow as tf
from absl import logging

from tfdist_ext._src.base import compat, events


def rows_of_step(strategy, dataset, step: int) -> dict[str, Any]:
    """Returns the rows that each replica of each worker gets in a step.

    Runs on: every worker, with the same arguments.

    Args:
        strategy: A synchronous strategy of this package.
        dataset: What `fit` is given: a `tf.data.Dataset`, or one that the strategy distributed. One pass over it is
            read, up to the step. A dataset that reshuffles in each pass gives the order of that pass.
        step: Number of the step in the pass, from 0.

    Returns:
        What each replica gets, by the names of worker and replica: NumPy arrays in the structure of the dataset.

    Raises:
        ValueError: The data end before that step.
    """
    batch = next(itertools.islice(_batches(strategy, dataset), step, None), None)
    if batch is None:
        raise ValueError(f"Argument `step` must be below the number of steps of a pass; received {step}.")
    names, own = _names(strategy), {}
    for local, name in enumerate(names):
        own[name] = [leaf.numpy() for leaf in tf.nest.flatten(compat.select_replica(local, batch))]
    structure = compat.select_replica(0, batch)
    found = {}
    for payload in _gathered(strategy, _packed(own)):
        with np.load(io.BytesIO(payload), allow_pickle=False) as arrays:
            leaves: dict[str, list[np.ndarray]] = collections.defaultdict(list)
            for key in arrays.files:
                leaves[key.rpartition("/")[0]].append(arrays[key])
        found.update({name: tf.nest.pack_sequence_as(structure, some) for name, some in leaves.items()})
    return dict(sorted(found.items()))


@dataclasses.dataclass(frozen=True)
class SharedRows:
    """Rows that more than one worker read in a pass.

    Attributes:
        num_rows: Different rows that were read in all.
        num_shared: How many of them several workers read.
        by_worker: Rows that each worker read.
    """

    num_rows: int
    num_shared: int
    by_worker: dict[str, int]


def find_shared_rows(strategy, dataset, num_steps: int | None = None) -> SharedRows:
    """Finds out whether workers that read for themselves read the same rows, by the content of the rows.

    That happens where each worker shuffles the list of files with a seed of its own and takes its part of it: some rows
    are then learned twice an epoch, and others never.

    Runs on: every worker.

    Args:
        strategy: A synchronous strategy of this package.
        dataset: What `fit` is given; one pass over it is read.
        num_steps: Look at so many steps only; needed for data without an end.

    Returns:
        `SharedRows`, the same on all workers. If there are any, it is logged as a warning, and shown in the run's
        report.
    """
    seen: set[bytes] = set()
    for batch in itertools.islice(_batches(strategy, dataset), num_steps):
        for local in range(len(strategy.extended.worker_devices)):
            seen |= _digests(compat.select_replica(local, batch))
    counts: collections.Counter[bytes] = collections.Counter()
    by_worker = {}
    for rank, payload in enumerate(_gathered(strategy, b"".join(sorted(seen)))):
        rows = [payload[start : start + _DIGEST_BYTES] for start in range(0, len(payload), _DIGEST_BYTES)]
        counts.update(rows)
        by_worker[f"worker:{rank}"] = len(rows)
    found = SharedRows(len(counts), sum(number > 1 for number in counts.values()), by_worker)
    if found.num_shared:
        text = (
            f"{found.num_shared:,} of {found.num_rows:,} rows are read by more than one worker. Shuffle the "
            "files with the same seed on all workers, before `shard`."
        )
        logging.warning("%s", text)
        events.emit("rows_overlap", text=text)
    return found


_DIGEST_BYTES = 16


def _batches(strategy, dataset) -> Iterator[Any]:
    if isinstance(dataset, tf.data.Dataset):
        dataset = strategy.experimental_distribute_dataset(dataset)
    return iter(dataset)


def _names(strategy) -> list[str]:
    task = strategy.extended.task_name
    return [f"{task} replica {local}" for local in range(len(strategy.extended.worker_devices))]


def _digests(batch) -> set[bytes]:
    """Returns 128 bits for each row of a batch: two rows that differ have the same once in 2**64 rows."""
    leaves = [np.asarray(leaf.numpy()) for leaf in tf.nest.flatten(batch)]
    return {
        hashlib.blake2b(b"\0".join(_bytes(leaf[row]) for leaf in leaves), digest_size=_DIGEST_BYTES).digest()
        for row in range(len(leaves[0]) if leaves else 0)
    }


def _bytes(value) -> bytes:
    array = np.asarray(value)
    return repr(array.tolist()).encode() if array.dtype.hasobject else array.tobytes()


def _packed(own: dict[str, list[np.ndarray]]) -> bytes:
    """Returns arrays as the bytes of a NumPy archive; texts are stored as such."""
    arrays = {
        f"{name}/{index:04}": np.asarray(leaf.tolist(), np.bytes_) if leaf.dtype.hasobject else leaf
        for name, leaves in own.items()
        for index, leaf in enumerate(leaves)
    }
    buffer = io.BytesIO()
    np.savez(buffer, allow_pickle=False, **arrays)
    return buffer.getvalue()


def _gathered(strategy, payload: bytes) -> list[bytes]:
    group = strategy.extended.data_group
    return (
        [payload]
        if group is None
        else group.all_gather_bytes(payload, name="inspection", stream="inspection")
    )
