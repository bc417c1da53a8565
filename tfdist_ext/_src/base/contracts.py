"""What do checkpoints need of strategies, datasets and the passes over them?

Strategies and datasets derive from these classes, and checkpoints ask for them: neither side knows the other.
"""

from __future__ import annotations

import abc
import dataclasses
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple, Protocol, runtime_checkable


@runtime_checkable
class Stateful(Protocol):
    """An object of a user's own, or of ours, whose state is plain data."""

    def state_dict(self) -> dict[str, Any]:
        """Returns the state."""
        ...

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Takes over what `state_dict` returned."""
        ...


class ElasticJob(abc.ABC):
    """Workers that regroup in place. Their state is replicated, so each restores and saves by itself."""

    # Whether this worker has skipped a `fit` without checkpoints, and so has run later code on stale weights.
    has_missed_weights = False

    @property
    @abc.abstractmethod
    def task_name(self) -> str:
        """The name of this worker."""

    @property
    @abc.abstractmethod
    def seed(self) -> int | None:
        """A number that identifies the job on all of its workers; None until they have met."""

    @property
    @abc.abstractmethod
    def is_leader(self) -> bool:
        """Whether this worker is the one that saves."""

    @property
    @abc.abstractmethod
    def deputy_of(self) -> str | None:
        """The name of the leader, if this worker is the most senior one on another host."""

    @property
    @abc.abstractmethod
    def is_skipping(self) -> bool:
        """Whether this worker is catching up with the others, and has no training state."""

    @abc.abstractmethod
    def any(self, value: bool) -> bool:
        """Returns whether any worker that trains passes True. Returns True while `is_skipping`."""


class StopSignal:
    """SIGTERM and Ctrl-C in a process whose checkpoint manager defers them.

    Attributes:
        is_listening: Whether SIGTERM is deferred now.
        received: Whether it has arrived.
        is_interrupted: Whether Ctrl-C was deferred. Any thread may set it while `is_listening`.
        interrupted_step: The step at which Ctrl-C has saved and ended the latest training loop, or None.
    """

    is_listening = False
    received = False
    is_interrupted = False
    interrupted_step: int | None = None


class ServingTasks(NamedTuple):
    """The tasks that serve a chief from other hosts.

    Attributes:
        addresses: One for each host, parameter servers first.
        working_directory: The chief's, at the line of the program where the others began to serve.
    """

    addresses: Sequence[str]
    working_directory: str


class SavableStrategy:
    """What a checkpoint takes of a strategy besides its variables; here that of a strategy that has nothing.

    Attributes:
        saved_ledger: What the update policy has counted, or None where there is none.
        transfer_dtype: The dtype to which gradients are rounded for transfer, or None.
        elastic_job: The job, if its workers regroup in place.
        serving_tasks: The tasks that can keep a copy of the chief's checkpoints, or None.
    """

    elastic_job: ElasticJob | None = None
    serving_tasks: ServingTasks | None = None
    saved_ledger: Any = None
    transfer_dtype: Any = None

    @property
    def process_group(self) -> Any:
        """The `ProcessGroup` of those who save together, or None for one process."""
        return None

    @property
    def own_arrays(self) -> Mapping[str, Any]:
        """Variables that differ between the workers, by name: each worker saves its own."""
        return {}

    def has_atomic_steps(self, model: Any) -> bool:
        """Returns whether a training step of a model leaves it unchanged if a worker is lost during the step."""
        return False

    def restore_own_arrays(self, values: Mapping[str, Any]) -> None:
        """Sets `own_arrays` of this worker, also those that are not made yet, from NumPy arrays."""

    @property
    def not_saved(self) -> Mapping[str, str]:
        """State of the strategy that no checkpoint holds, by name, and why."""
        return {}

    @property
    def stop_was_requested(self) -> bool:
        """Whether a task that does not run this program was asked to stop: who sees it saves, and ends the process."""
        return False

    def follow_stops(self, signal: StopSignal) -> None:
        """Called whenever a checkpoint manager starts to defer SIGTERM until the end of a step."""

    def begins_pause(self) -> bool:
        """Called between two steps. Returns whether training now pauses for lack of workers, so that it is saved."""
        return False

    def note_stop(self) -> None:
        """Has the other tasks end as stopped ones when this process ends."""


_NOTHING = SavableStrategy()


def savable(strategy) -> SavableStrategy:
    """Returns what a checkpoint takes of a strategy, be it one of TensorFlow's, which has nothing."""
    return strategy if isinstance(strategy, SavableStrategy) else _NOTHING


class ResumablePass(abc.ABC):
    """A pass over data that several workers read at their own speeds, and that can go on where a checkpoint stood."""

    @abc.abstractmethod
    def leases_state(self) -> dict[str, Any] | None:
        """Returns which batches are unread, those in flight among them, as plain data; None where nobody reads yet."""

    @abc.abstractmethod
    def go_to(self, state: dict[str, Any]) -> None:
        """Has reading go on where `leases_state` found it; nobody reads yet."""

    @abc.abstractmethod
    def go_to_batch(self, number: int) -> None:
        """Has reading go on at a batch of the dataset, counted from 0."""

    @property
    @abc.abstractmethod
    def num_local_reads(self) -> int:
        """The number of elements that this process has requested from a pipeline; 0 if the workers read."""

    @abc.abstractmethod
    def replay_local_reads(self, number: int) -> None:
        """Reads and discards elements of the pipelines that run in this process."""


class SourcedDataset:
    """A distributed dataset that knows the pipelines it was created from.

    Attributes:
        source_datasets: The user's `tf.data.Dataset` objects in this process; empty if they are unknown.
        is_one_sequence: Whether the workers together read the batches of one dataset, in its order.
        distribute_alike: Distributes another pipeline in place of the only source, or None.
        strategy: The strategy that has distributed it, if TensorFlow's base class does not record that.
    """

    strategy: Any = None
    source_datasets: Sequence[Any] = ()
    distribute_alike: Callable[[Any], Any] | None = None
    is_one_sequence = True

    @property
    def input_layout(self) -> dict[str, Any]:
        """The choices that determine which examples a saved position refers to."""
        return {}

    def restore_input_layout(self, layout: Mapping[str, Any], restores_iterator: bool) -> None:
        """Adopts the `input_layout` of a checkpoint, on all workers together. Missing entries are False."""

    def iterate_from(self, num_steps: int) -> Iterator[Any] | None:
        """Opens the next pass at a step, on all workers together; returns None if replaying it is as fast."""
        return None


class BatchedDataset(SourcedDataset, abc.ABC):
    """A distributed dataset whose elements are no batches."""

    @property
    @abc.abstractmethod
    def batch_spec(self) -> Any:
        """Structure of specs of a global batch."""


def batch_spec_of(dataset) -> Any:
    """Returns the structure of specs of a batch of any dataset; None for None."""
    if isinstance(dataset, BatchedDataset):
        return dataset.batch_spec
    return None if dataset is None else dataset.element_spec


@dataclasses.dataclass(frozen=True, kw_only=True)
class IndexedRows:
    """The examples of an `IndexedSource`.

    Attributes:
        positions: Returns a dataset of the positions of each batch, which counts its passes with the source.
        read: Traces the reading of a batch of `positions`, or of an ascending selection from it.
        batch_size: Examples per batch.
        num_rows: Examples per pass, including a dropped remainder.
        drops_remainder: Whether a partial last batch is dropped.
        num_files: The number of files.
        files: A fingerprint of the files that does not depend on their location.
        num_shards: Among how many pipelines the examples of the files are divided.
        order: The other settings that select and order the examples, apart from seeds.
    """

    positions: Callable[[], Any]
    read: Callable[[Any], Any]
    batch_size: int
    num_rows: int
    drops_remainder: bool
    num_files: int
    files: int
    num_shards: int
    order: tuple[int, ...]


class IndexedSource:
    """A `map` stage that reads batches of examples from files by their positions.

    It is fast only if it is called once at a time, with positions that increase during a pass.
    """

    indexed_rows: IndexedRows


class CountedDataset:
    """A dataset whose reading a checkpoint follows.

    Attributes:
        position: Where reading stands: has `plain`, the dataset itself, `open(dataset)` and `take()`.
    """

    __slots__ = ()
    position: Any


def position_of(dataset) -> Any:
    """Returns the position of a dataset whose reading a checkpoint follows, or None."""
    return dataset.position if isinstance(dataset, CountedDataset) else None
