"""Gives all workers of a script the same random numbers, also after a restart."""

from __future__ import annotations

import contextlib
import functools
import json
import os
import pathlib
import random
import secrets
import uuid
from collections.abc import Callable
from typing import Any

import keras
import numpy as np
import tensorflow as tf

from tfdist_ext._src.base import after_import, errors, json_input
from tfdist_ext._src.checkpoint.format import file_system, layout, plain_data
from tfdist_ext._src.checkpoint.format.manifest import checksum_of
from tfdist_ext._src.checkpoint.state import random_streams
from tfdist_ext._src.checkpoint.stores import model_folders
from tfdist_ext._src.checkpoint.stores.object_store import FsspecStore
from tfdist_ext._src.checkpoint.stores.opening import open_directory
from tfdist_ext._src.collectives.process_group import ProcessGroup
from tfdist_ext._src.step.inputs import generated_seed
from tfdist_ext._src.tools.scripts import unseeded_input
from tfdist_ext._src.tools.scripts.request import FIRST_GENERATED_SEED

FILE = layout.SEED_FILE
_FORMAT_VERSION = 1


def agree(group: ProcessGroup | None, seed: int, *, is_given: bool, directory: str | None) -> int:
    """Returns the leader's seed: that of the checkpoint directory if it has one, else `seed`, which is then stored.

    A seed that was not given is moved to `FIRST_GENERATED_SEED` or above, so that it is recognized in later runs.

    Raises:
        CheckpointError: The directory is unusable, or belongs to another seed than the one that the user gave.
    """
    seed += 0 if is_given else FIRST_GENERATED_SEED
    if directory is not None and (group is None or group.rank == 0):
        stored = _read_or_store(directory, seed, is_given=is_given)
        if is_given and stored != seed:
            raise errors.CheckpointMismatchError(
                f"The run in {directory} has seed {stored}, so it cannot resume with --seed {seed}. Remove --seed, or "
                "choose another directory."
            )
        seed = stored
    return seed if group is None else int(group.broadcast(np.int64(seed), name="script/seed"))


def set_everywhere(seed: int) -> None:
    """Seeds Python, NumPy, Keras and TensorFlow."""
    keras.utils.set_random_seed(seed % FIRST_GENERATED_SEED)
    if seed >= FIRST_GENERATED_SEED:
        set_in_tensorflow(seed, is_stored=True)


def set_in_tensorflow(seed: int, *, is_stored: bool) -> None:
    """Gives TensorFlow a generated seed; see `generated_seed.adopt`."""
    seed = generated_seed.derived(seed)
    tf.random.set_seed(seed)
    generated_seed.adopt(seed, is_stored=is_stored)
    unseeded_input.install()


def withdraw(seed: int) -> bool:
    """Undoes `set_everywhere` for a generated seed, and returns whether no stream still follows it.

    A stream of Python or NumPy that has changed stays, because the script may have seeded it.
    """
    if generated_seed.is_in_force():
        tf.random.set_seed(None)
    seed %= FIRST_GENERATED_SEED
    is_python_unused = random.getstate() == random.Random(seed).getstate()
    is_numpy_unused = all(map(np.array_equal, np.random.get_state(), np.random.RandomState(seed).get_state()))
    if is_python_unused:
        random.seed()
    if is_numpy_unused:
        np.random.seed(secrets.randbits(32))
    return is_python_unused and is_numpy_unused


def _read_or_store(directory: str, seed: int, *, is_given: bool) -> int:
    directory = directory.removeprefix("file://").removeprefix("local://")
    advice = "pass the seed that the first run printed as --seed"

    def content() -> bytes:
        root = open_directory(directory)
        folders = () if is_given else model_folders.names_in(root)
        if any(open_directory(f"{root.path}/{name}").records() for name in folders):
            raise errors.CheckpointCorruptError(
                f"{directory} has checkpoints, but its {FILE} is missing. Put it back, or {advice}.",
                path=directory,
            )
        fields = {"format_version": _FORMAT_VERSION, "seed": seed}
        return json.dumps(fields | {"checksum": checksum_of(fields)}).encode()

    try:
        if "://" not in directory:
            found = _read_or_create(pathlib.Path(directory, FILE), content)
        elif (found := (store := FsspecStore(directory)).get(FILE) or b"") == b"":
            store.put(FILE, found := content())
    except OSError as error:
        raise file_system.explain(error, directory) from None
    with contextlib.suppress(ValueError, TypeError, KeyError):
        fields = dict(json_input.parse(found))
        if fields.pop("checksum", None) in (None, checksum_of(fields)):
            return int(fields["seed"])
    raise errors.CheckpointCorruptError(
        f"{directory}/{FILE} is damaged. Delete it, and {advice}.", path=directory
    )


def _read_or_create(path: pathlib.Path, create: Callable[[], bytes]) -> bytes:
    if not path.exists():
        content = create()
        path.parent.mkdir(parents=True, exist_ok=True)
        draft = path.with_name(f".{FILE}.{secrets.token_hex(8)}")
        with draft.open("wb") as file:
            file.write(content)
            file.flush()
            os.fsync(file.fileno())
        draft.replace(path)
    return json_input.read_bytes(path)


class SharedRandomness:
    """Keeps the random streams of all workers equal outside Keras loops.

    That includes NumPy generators without a seed, such as `default_rng()`. Forked processes keep the system's entropy,
    so that the processes of a data loader do not repeat each other's numbers.

    It also includes the default names of Optuna's in-memory studies, from which Hyperband derives its brackets. No
    other `uuid4` is shared, because those name files and locks, or are secrets.

    Args:
        group: The workers, or None for one process.
        seed: The same on all workers.
        run: Identifies the run across restarts. With None, names are new even for a seed that was used before, so that
            files named after a study are not overwritten.
    """

    def __init__(self, group: ProcessGroup | None, seed: int, run: str | None = None):
        self._group, self._seed = group, seed
        self._num_alignments = 0
        self._entropy = random.Random(f"{seed}/0")
        self._numpy = vars(np.random.bit_generator)
        self._system_entropy = self._numpy["randbits"]
        self._numpy["randbits"] = self._entropy.getrandbits
        own = np.int64(random.Random(run).getrandbits(63))
        shared = own if group is None else group.broadcast(own, name="script/run")
        self._names: random.Random | None = random.Random(int(shared))
        after_import.call("optuna.storages", self._name_studies)
        os.register_at_fork(after_in_child=self.close)

    def _name_studies(self, storages: Any) -> None:
        original = storages.InMemoryStorage.create_new_study

        @functools.wraps(original)
        def create_new_study(storage: Any, directions: Any, study_name: str | None = None) -> Any:
            if study_name is None and self._names is not None:
                study_name = f"no-name-{uuid.UUID(int=self._names.getrandbits(128), version=4)}"
            return original(storage, directions, study_name)

        storages.InMemoryStorage.create_new_study = create_new_study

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
        """Gives NumPy and Optuna the system's entropy again."""
        self._names = None
        self._numpy["randbits"] = self._system_entropy
