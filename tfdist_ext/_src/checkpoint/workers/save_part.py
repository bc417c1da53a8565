"""What does one worker bring to a checkpoint, and in which files does it lie?"""

from __future__ import annotations

import dataclasses
import os
from collections.abc import Mapping, Sequence
from typing import IO

import tensorflow as tf

from tfdist_ext._src.base.contracts import savable
from tfdist_ext._src.base.errors import CheckpointIncompleteError, TfdistError
from tfdist_ext._src.checkpoint.format import plain_data
from tfdist_ext._src.checkpoint.tensors import replica_copies, saved_vocabularies, vocabularies
from tfdist_ext._src.checkpoint.tensors.snapshot import Snapshot, VariableList

SHARED = "state"


def arrays_prefix(worker: int) -> str:
    """Returns the prefix of the files with the arrays that are a worker's own."""
    return f"worker-{worker:05d}-arrays"


def shards_prefix(worker: int) -> str:
    """Returns the prefix of a worker's part of the `SHARED` bundle, until the chief merges the parts."""
    return f"worker-{worker:05d}-shards"


def iterator_prefix(worker: int) -> str:
    """Returns the prefix of the files with the state of a worker's iterator."""
    return f"worker-{worker:05d}-iterator"


@dataclasses.dataclass(frozen=True, kw_only=True)
class Part:
    """What one worker brings to a checkpoint.

    Attributes:
        python: Its Python state as text.
        python_of_others: That of the further workers, if this one saves for all.
        own: Arrays that are its own, or None.
        iterator: State of its `tf.data` iterator, or None where the input is replayed.
        adapted: On the chief, the vocabularies and bucket boundaries, or None.
        files: On the chief, the contents of model files, by name.
        shared: Its part of the variables: its shards, and on the chief or for a second copy all unsharded ones.
        spans_workers: Whether a variable is sharded over workers.
        problem: What of it could not be read, or None.
    """

    python: bytes
    python_of_others: Sequence[bytes] = ()
    own: Snapshot | None = None
    iterator: Snapshot | None = None
    adapted: Snapshot | None = None
    files: Mapping[str, IO[bytes]] = dataclasses.field(default_factory=dict)
    shared: Snapshot | None = None
    spans_workers: bool = False
    problem: str | None = None

    @property
    def specs(self) -> dict[str, tf.TensorSpec]:
        """Types of the shared variables by name."""
        return {} if self.shared is None else self.shared.specs()

    @property
    def num_bytes(self) -> int:
        """Bytes of the shared variables."""
        return 0 if self.shared is None else self.shared.num_bytes

    def bundles(self, worker: int) -> dict[str, Snapshot]:
        """Returns what is written for a worker besides text, by prefix."""
        own = {arrays_prefix(worker): self.own, iterator_prefix(worker): self.iterator}
        own[saved_vocabularies.BUNDLE] = self.adapted
        return {prefix: snapshot for prefix, snapshot in own.items() if snapshot is not None}


def own_part(state, index: int) -> Part:
    """Returns what a worker has of its own; nobody else is needed for it.

    Args:
        state: `TrainingState`.
        index: Of the worker.

    Raises:
        TypeError: Something of the Python state cannot be written.
        CheckpointIncompleteError: The state of the iterator cannot be saved.
    """
    variables = state.variables()
    python = {**state.python_state(), "paths": variables.paths(), "worker": index}
    python["files"], files = state.callbacks.files.capture() if state.callbacks and index == 0 else ([], {})
    adapted = vocabularies.tensors_of(variables.vocabulary_layers) if index == 0 else {}
    own = savable(state.strategy).own_arrays
    iterator = None if state.position is None else state.position.iterator_to_save()
    return Part(
        python=plain_data.dumps(python),
        own=Snapshot.of_arrays({name: value.read_value() for name, value in own.items()}) if own else None,
        iterator=iterator_snapshot(iterator),
        adapted=Snapshot.of_arrays(adapted) if adapted else None,
        files=files,
    )


def with_variables(part: Part, state, participants, *, blocks: bool, keeps_copy: bool = False) -> Part:
    """Returns the part with the variables that this worker saves. Runs on every worker.

    Args:
        part: Of this worker.
        state: `TrainingState`.
        participants: Who saves together.
        blocks: Whether training waits until the part is written.
        keeps_copy: Whether this worker writes all variables too, if it holds them.
    """
    variables = state.variables()
    has_all = participants.index == 0 or (keeps_copy and not variables.spans_workers)
    try:
        if has_all or participants.reads_together:
            shared = variables.snapshot(outlives_step=not blocks)
        else:
            shared = variables.take_part_in_snapshot()
    except Exception as error:  # noqa: BLE001 - told to all when they have written
        return dataclasses.replace(part, problem=text_of(error))
    if variables.replicas:
        earlier = [] if part.own is None else part.own.entries
        own = [entry for entry in earlier if not entry.key.startswith(replica_copies.PREFIX)]
        own += Snapshot.of_arrays(shared.copies).entries
        part = dataclasses.replace(part, own=Snapshot(own, None) if own else None)
    if has_all or variables.spans_workers:
        return dataclasses.replace(part, shared=shared, spans_workers=variables.spans_workers)
    return part


def text_of(error: BaseException) -> str:
    """Returns what an error says, with its type where that says more."""
    if isinstance(error, tf.errors.OpError):
        return error.message
    return str(error) if isinstance(error, (TfdistError, OSError)) else f"{type(error).__name__}: {error}"


def iterator_snapshot(iterator) -> Snapshot | None:
    """Reads the state of a `tf.data` iterator; None for None.

    Raises:
        CheckpointIncompleteError: A step of its pipeline has state that cannot be saved, such as a Python function.
    """
    if iterator is None:
        return None
    try:
        return VariableList(tf.train.Checkpoint(iterator=iterator)).snapshot()
    except tf.errors.OpError as error:
        raise CheckpointIncompleteError(
            f"The state of the tf.data iterator cannot be saved: {error.message.splitlines()[0]} Pass "
            'input_position="replay" to TrainingState; the order of the data must then be the same each time.'
        ) from error


def iterator_restorer(folder: str, worker: int):
    """Returns a function that gives an iterator the state that was saved for a worker."""
    prefix = os.path.join(folder, iterator_prefix(worker))

    def restore(iterator) -> None:
        tf.train.Checkpoint(iterator=iterator).read(prefix).assert_consumed()

    return restore
