"""Gives all workers of a script the same random numbers, also after a restart."""

from __future__ import annotations

import json
import os
import pathlib
import random
import secrets

import numpy as np

from tfdist_ext import errors
from tfdist_ext.checkpoint.format import file_system, plain_data
from tfdist_ext.checkpoint.state import random_streams
from tfdist_ext.checkpoint.stores.object_store import FsspecStore
from tfdist_ext.collectives import ProcessGroup

FILE = "seed.json"
_FORMAT_VERSION = 1


def agree(group: ProcessGroup | None, seed: int, *, is_given: bool, directory: str | None) -> int:
    """Returns the leader's seed: that of the checkpoint directory if it has one, else `seed`, which is then stored.

    Raises:
        CheckpointError: The directory is unusable, or belongs to another seed than the one that the user gave.
    """
    if directory is not None and (group is None or group.rank == 0):
        stored = _read_or_store(directory, seed)
        if is_given and stored != seed:
            raise errors.CheckpointMismatchError(
                f"The run in {directory} has seed {stored}, so it cannot resume with --seed {seed}. Remove --seed, or "
                "choose another directory."
            )
        seed = stored
    return seed if group is None else int(group.broadcast(np.int64(seed), name="script/seed"))


def _read_or_store(directory: str, seed: int) -> int:
    directory = directory.removeprefix("file://").removeprefix("local://")
    content = json.dumps({"format_version": _FORMAT_VERSION, "seed": seed}).encode()
    try:
        if "://" not in directory:
            found = _read_or_create(pathlib.Path(directory, FILE), content)
        elif (found := (store := FsspecStore(directory)).get(FILE) or b"") == b"":
            store.put(FILE, found := content)
    except OSError as error:
        raise file_system.explain(error, directory) from None
    try:
        return int(json.loads(found)["seed"])
    except (ValueError, TypeError, KeyError):
        raise errors.CheckpointCorruptError(
            f"{directory}/{FILE} is damaged. Delete it, and pass the seed that the first run printed as --seed.",
            path=directory,
        ) from None


def _read_or_create(path: pathlib.Path, content: bytes) -> bytes:
    if not path.exists():
        path.parent.mkdir(parents=True, exist_ok=True)
        draft = path.with_name(f".{FILE}.{secrets.token_hex(8)}")
        with draft.open("wb") as file:
            file.write(content)
            file.flush()
            os.fsync(file.fileno())
        draft.replace(path)
    return path.read_bytes()


class SharedRandomness:
    """Keeps the random streams of all workers equal outside Keras loops.

    That includes NumPy generators without a seed, such as `default_rng()`. Forked processes keep the system's entropy,
    so that the processes of a data loader do not repeat each other's numbers.

    Args:
        group: The workers, or None for one process.
        seed: The same on all workers.
    """

    def __init__(self, group: ProcessGroup | None, seed: int):
        self._group, self._seed = group, seed
        self._num_alignments = 0
        self._entropy = random.Random(f"{seed}/0")
        self._numpy = vars(np.random.bit_generator)
        self._system_entropy = self._numpy["randbits"]
        self._numpy["randbits"] = self._entropy.getrandbits
        os.register_at_fork(after_in_child=self.close)

    def align(self) -> None:
        """Adopts the leader's streams, which threads that prefetch input advance differently on each worker."""
        self._num_alignments += 1
        self._entropy.seed(f"{self._seed}/{self._num_alignments}")
        if self._group is not None:
            own = b"" if self._group.rank else plain_data.dumps(random_streams.state_of_process())
            leaders = self._group.all_gather_bytes(own, name="script/random state")[0]
            if self._group.rank:
                random_streams.restore_process(plain_data.loads(leaders))

    def close(self) -> None:
        """Gives NumPy the system's entropy again."""
        self._numpy["randbits"] = self._system_entropy
