"""Has one worker compute a round whose layers combine its examples: batch normalization, and padding to the longest."""

from __future__ import annotations

import contextlib
import dataclasses
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.step.keras import batch_statistics, differences, longest_examples
from tfdist_ext._src.step.plan import USE_WORKERS, Replan, StepPlan
from tfdist_ext._src.step.replica_state import ReplicaState


class _NeedsWholeRound(Replan):
    """A layer needs all examples of the round."""

    cause: str
    remedy: str

    def revise(self, plan: StepPlan) -> StepPlan:
        return dataclasses.replace(plan, verdict=plan.verdict.on_whole_batch(self.cause, remedy=self.remedy))


class _Normalizes(_NeedsWholeRound):
    cause = "`BatchNormalization` needs the statistics of the whole round"
    remedy = f"{USE_WORKERS[:-1]}, or accept those of each push with `match_single_device=False`."


class _Pads(_NeedsWholeRound):
    cause = "it pads to the longest example of the whole round"
    remedy = f"For speed, {longest_examples.FIX_LENGTH}."


@contextlib.contextmanager
def requiring(push: ReplicaState, is_keras_step: bool) -> Iterator[None]:
    """Encloses the trace of a push, which is abandoned if it needs the whole round and can have it."""
    if push.round_size == 1 or push.verdict.needs_whole_batch:
        yield
        return

    def found(signal: type[_NeedsWholeRound], difference: str) -> None:
        if not is_keras_step:
            differences.note(difference, "train with `fit`")
        elif push.strategy.update_policy.max_staleness:
            differences.note(difference, "remove `max_staleness`")
        elif not push.strategy.match_single_device:
            differences.note(difference, batch_statistics.MATCH)
        else:
            raise signal

    def moments(_: str, original: Callable[..., Any], arguments: dict[str, Any]) -> Any:
        if not arguments["self"].synchronized:
            found(_Normalizes, "`BatchNormalization` uses the statistics of each worker's batch")
        return original(**arguments)

    with (
        compat.intercepting_operations((compat.BATCH_MOMENTS,), moments),
        longest_examples.noticing(lambda: found(_Pads, "each worker pads to its own longest example")),
    ):
        yield


def check_shapes(batches: Sequence[Sequence[tf.Tensor]]) -> None:
    """Raises a `ValueError` unless the tensors of a round's batches can be concatenated."""
    for same in zip(*batches, strict=True):
        if len(shapes := sorted({tuple(tensor.shape[1:]) for tensor in same})) > 1:
            raise ValueError(
                "The step needs all batches of a `Synchronous` round as one, but their examples have the shapes "
                f"{shapes[0]} and {shapes[1]}. Pad them to a fixed shape. If the step needs this only for "
                "`BatchNormalization`, `match_single_device=False` uses the statistics of each batch instead."
            )
