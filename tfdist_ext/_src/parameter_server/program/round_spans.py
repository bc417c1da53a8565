"""Locates a push among the examples of its round, so that it draws the random numbers of one device.

If only the last batch of a pass can be partial, the place of a push gives its position. Otherwise, and for draws that
need the size of the whole round, the pushes exchange their sizes first; see `round_exchange`.
"""

from __future__ import annotations

import dataclasses
from typing import Any

import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.data.preprocessing import costs
from tfdist_ext._src.parameter_server.data.worker_iterator import WorkerIterator
from tfdist_ext._src.step.inputs import batches
from tfdist_ext._src.step.inputs.input_kinds import input_kind
from tfdist_ext._src.step.keras import differences
from tfdist_ext._src.step.keras.draws.parts import Span
from tfdist_ext._src.step.loop import loop as loops
from tfdist_ext._src.step.replica_state import ReplicaState

_BATCHING = ("_BatchDataset", "_ParallelBatchDataset", "_PaddedBatchDataset")
_IN_ORDER = (
    "_AssertCardinalityDataset", "CacheDataset", "_MapDataset", "_OptionsDataset", "_ParallelMapDataset",
    "_PrefetchDataset", "_SkipDataset", "_TakeDataset",
)  # fmt: skip
_SELECTING = ("DynamicPartition", "PyFunc", "Unique", "Where")


@dataclasses.dataclass(frozen=True)
class RoundSpans:
    """What the input tells about the batches of a round.

    Attributes:
        size: The size of every batch but the last, if they have one.
        is_one_batch: Whether a round stands for a batch of one device.
        has_fixed_examples: Whether all examples are known to have the same shape.
    """

    size: int | None = None
    is_one_batch: bool = False
    has_fixed_examples: bool = True

    @classmethod
    def of(cls, strategy: Any, data: WorkerIterator) -> RoundSpans:
        """Inspects the input of `Synchronous` rounds. That may read one batch."""
        policy, dataset = strategy.update_policy, data.dataset
        if policy.num_backup_workers or policy.max_staleness:
            return cls()
        if not batches.has_fixed_examples(data.element_spec):
            return cls(has_fixed_examples=False)
        dense = [spec for spec in tf.nest.flatten(data.element_spec) if not isinstance(spec, tf.OptionalSpec)]
        size, loop = batches.static_num_rows(dense), loops.current()
        is_arrays = loop is not None and input_kind(loop.arguments.get("x")) == "arrays"
        if (
            size is None
            and dataset.is_one_sequence
            and (is_arrays or _has_full_batches(dataset.source_datasets))
        ):
            first = [leaf for leaf in tf.nest.flatten(data.peek()) if not batches.is_optional(leaf)]
            size = int(batches.num_rows(first)) if any(leaf is not None for leaf in first) else None
        return cls(size, dataset.is_one_sequence)

    def span(self, push: ReplicaState, size: tf.Tensor) -> Span:
        """Returns the position of a push with `size` examples."""
        start = None if self.size is None else tf.multiply(push.stream_index, self.size)
        if push.round is None or not self.is_one_batch:
            return Span(size, start)
        # The first half does not know the share, and notices if anything that it shows depends on it.
        unknown = tf.cast(push.share, tf.int64) * 0
        exchanged = Span.among(push.rows + unknown, push.index)
        return Span(size, exchanged.start if start is None else start, exchanged.total)

    def needs_exchange(self) -> bool:
        """Returns whether pushes whose span is incomplete exchange their sizes, rather than draw independently."""
        if not self.has_fixed_examples:
            differences.note(
                "the batches of a round may have different shapes, so each draws its own random numbers",
                "declare the shape of an example with `tf.ensure_shape`",
            )
        return self.is_one_batch


def _has_full_batches(datasets: list[tf.data.Dataset]) -> bool:
    """Returns whether a pipeline shows that only its last batch can be partial."""
    is_reordered = False
    for stage in compat.dataset_nodes(datasets[0]) if datasets else ():
        kind = compat.dataset_type_name(stage)
        if kind in _BATCHING:
            count, size = (
                int(compat.dataset_inputs(stage)[0].cardinality()),
                compat.dataset_settings(stage).get("batch_size"),
            )
            is_even = count == tf.data.INFINITE_CARDINALITY or bool(size and count > 0 and count % size == 0)
            return is_even or compat.drops_remainder(stage) or not is_reordered
        if kind in ("_RepeatDataset", "_ShuffleDataset"):
            is_reordered = True
        elif kind not in _IN_ORDER or any(
            part in op for op in costs.operation_types(stage) for part in _SELECTING
        ):
            break
    return False
