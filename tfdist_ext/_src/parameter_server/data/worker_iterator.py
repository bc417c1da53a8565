"""What is one pass over a dataset that workers read?"""

from __future__ import annotations

import contextlib
import functools
import itertools
import sys
import weakref
from collections.abc import Callable
from typing import Any

import tensorflow as tf

from tfdist_ext._src.base import errors
from tfdist_ext._src.base.contracts import ResumablePass
from tfdist_ext._src.data.preprocessing.skipping import Progress
from tfdist_ext._src.parameter_server.data.chief_feed import ChiefFeed, PerShardFeed


class WorkerIterator(ResumablePass):
    """One pass over a `WorkerDataset`.

    Attributes:
        dataset: The dataset.
        pass_number: How many passes were opened before it.
        leases: Set by whoever reads: which batches are taken.
        lock: Held by whoever changes the leases.
        saved_leases: Where a checkpoint stood in this pass, for whoever reads; None at the beginning.
        was_used: Set by whoever reads: function of shard and position of batches that a checkpoint has; or None.
        source: Who computes on it: has `has_next()` and `close()`.
        max_steps: Steps of the epoch, or None for as many as there are.
        expected_batches: The length according to Keras, which also knows that of arrays and a `PyDataset`; or None.
        waits_for_callbacks: Whether workers may begin the next execution only when it is asked for.
        next_for_keras: What `next` does, set where Keras asks for batches one by one.
    """

    def __init__(self, dataset, pass_number: int):
        self.dataset = dataset
        self.pass_number = pass_number
        self.leases: Any = None
        self.lock: contextlib.AbstractContextManager = contextlib.nullcontext()
        self.saved_leases: dict[str, Any] | None = None
        self.was_used: Callable[[int, int], bool] | None = None
        self.source: Any = None
        self.max_steps: int | None = None
        self.expected_batches: int | None = None
        self.waits_for_callbacks = False
        self.next_for_keras: Callable | None = None
        self._feed: ChiefFeed | PerShardFeed | None = None

    @property
    def element_spec(self):
        """Structure of specs of one batch."""
        return self.dataset.element_spec

    @property
    def feed(self) -> ChiefFeed | PerShardFeed | None:
        """The batches that the chief reads, or None where workers read."""
        if self.dataset.fed_by_chief is not None and self._feed is None:
            opened = self.dataset.open_on_chief(self.pass_number, self._first_unused())
            # Tracing a step opens the feed before `was_used` is set.
            is_used = functools.partial(_was_used, weakref.ref(self))
            if len(opened) == 1:
                iterator, start = opened[0]
                self._feed = ChiefFeed(iterator, self.dataset.num_shards, is_used, start)
            else:
                self._feed = PerShardFeed(opened, is_used)
        return self._feed

    def peek(self) -> Any:
        """Returns a batch on the chief without changing what the pass yields, or None if that is impossible."""
        if self.feed is not None:
            # A resumed feed does not know yet which batches it need not keep.
            return self.feed.get(0, 0) if self.saved_leases is None else None
        try:
            source = self.dataset.sources[0]
            return next(iter(source.batches(source.dataset(self.pass_number), 0).take(1)), None)
        except tf.errors.OpError:  # Only the workers may be able to read the files; they report real faults.
            return None

    def _first_unused(self) -> list[int]:
        """Returns, for each source on the chief, the index of the first batch that the checkpoint has not used."""
        if self.saved_leases is None:
            return [0] * len(self.dataset.sources)
        positions = [shard["position"] for shard in self.saved_leases["shards"]]
        for shard, position in self.saved_leases["pending"]:
            positions[shard] = min(positions[shard], position)
        if len(self.dataset.sources) > 1:
            return positions
        return [min(position * len(positions) + shard for shard, position in enumerate(positions))]

    @property
    def num_local_reads(self) -> int:
        """See `ResumablePass`."""
        return 0 if self._feed is None else self._feed.num_reads

    def replay_local_reads(self, number: int) -> None:
        """See `ResumablePass`."""
        if number and self.dataset.fed_by_chief is not None:
            # Skipping is lazy, so the last batch is read.
            num_unneeded = [number - 1] * len(self.dataset.sources)
            for iterator, start in self.dataset.open_on_chief(self.pass_number, num_unneeded):
                progress = Progress(number)
                for done, _ in enumerate(itertools.islice(iterator, number - start), start):
                    progress.report(done)

    def leases_state(self) -> dict[str, Any] | None:
        """Returns which batches are unread, those in flight among them, as plain data; None where nobody reads yet."""
        with self.lock:
            return self.saved_leases if self.leases is None else self.leases.state_dict()

    def go_to(self, state: dict[str, Any]) -> None:
        """Has reading go on where `leases_state` found it; nobody reads yet.

        Raises:
            CheckpointMismatchError: It was another number of workers, each with a dataset of its own.
        """
        saved, number = len(state["shards"]), self.dataset.num_shards
        if saved != number and not self.dataset.is_one_sequence:
            raise errors.CheckpointMismatchError(
                f"The checkpoint was saved with {saved} per-worker datasets, but this run has {number} workers, so "
                "the input position cannot be restored. Resume with the same number of workers or from the end of "
                "an epoch, or pass one dataset to `fit`, which supports any number of workers."
            )
        self.saved_leases = state

    def go_to_batch(self, number: int) -> None:
        """Has reading go on at a batch of the dataset, counted from 0; see `go_to`."""
        if number:
            shard = {"position": number, "end": None, "num_applied": number, "num_dropped": 0}
            self.go_to({"shards": [shard], "pending": [], "doubtful": []})

    def __iter__(self):
        return self

    def __next__(self):
        if self.next_for_keras is not None:
            return self.next_for_keras(self)
        message = (
            "This dataset is read on the workers and cannot be iterated on the chief. Pass it to `fit`, `evaluate` or "
            "`predict` of a Keras 3 model, or to `ClusterCoordinator.create_per_worker_dataset`."
        )
        if "tf_keras" in sys.modules:
            message += (
                " Keras 2 (`tf_keras`) is loaded, and its models are unsupported: unset TF_USE_LEGACY_KERAS and build "
                "the model with `import keras`, or use `tf.distribute.ParameterServerStrategy`."
            )
        raise RuntimeError(message)


def _was_used(reference: weakref.ref[WorkerIterator], shard: int, position: int) -> bool:
    data = reference()
    return data is not None and data.was_used is not None and data.was_used(shard, position)
