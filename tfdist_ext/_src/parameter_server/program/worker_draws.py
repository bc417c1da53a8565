"""Gives the stateful random operations of a step on a worker the numbers of one device, or else independent ones.

Each worker has its own kernel for an operation. With a global seed, all of these would yield the same sequence.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import keras
import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.parameter_server.program.round_spans import RoundSpans
from tfdist_ext._src.parameter_server.program.undivided import DRAWS_IN_ORDER, CannotDivide
from tfdist_ext._src.step.inputs import batches
from tfdist_ext._src.step.keras.draws import compiling, stateful
from tfdist_ext._src.step.keras.draws.parts import PartDraws, Span
from tfdist_ext._src.step.replica_state import ReplicaState


class KnownPart(NamedTuple):
    """A part of a divided batch: its span from `selection.take_part`, and the static size of the batch or None."""

    span: tf.Tensor
    static_size: int | None


def streams_of(
    model: keras.Model, method: str, data: Any, size: Callable[[], tf.Tensor], num_parts: int = 1
) -> stateful.Streams:
    """Returns the stateful draws of a step on `data`, which is one of some parts of a batch with `size()` examples."""
    rows = batches.static_num_rows(tf.nest.map_structure(tf.type_spec_from_value, data))
    return stateful.Streams(stateful.StepStreams(model, method, rows and rows * num_parts), data, size)


@contextlib.contextmanager
def in_training(
    push: ReplicaState,
    model: keras.Model | None,
    spans: RoundSpans | None,
    data: Any,
    rows: tf.Tensor,
    part: KnownPart | None,
) -> Iterator[Callable[[], bool]]:
    """Encloses a training step. Yields what tells afterwards whether the pushes must exchange their sizes.

    Args:
        push: The state of the push.
        model: The model, if each update is that of one device on the latest weights; else None.
        spans: The positions of the pushes, if this one is a part of a round that may draw random numbers.
        data: Its batch.
        rows: The number of examples in that.
        part: Where they are in a divided batch, or None.
    """
    if push.verdict.needs_whole_batch:
        spans = None
    is_exact = model is not None and (spans is None or spans.is_one_batch)
    with _replacing_kernels(is_exact):
        if spans is None:
            is_whole = is_exact and (push.round_size == 1 or push.verdict.needs_whole_batch)
            whole = streams_of(model, "train_step", data, lambda: rows) if is_whole else None
            with whole.on_whole_batch() if whole else contextlib.nullcontext():
                yield lambda: False
            return
        span = spans.span(push, rows) if part is None else Span(rows, part.span[0], part.span[2])

        def total() -> tf.Tensor:
            draws.lacks_span |= span.total is None
            return rows if span.total is None else span.total

        streams = None
        if is_exact and part is not None:
            streams = stateful.Streams(
                stateful.StepStreams(model, "train_step", part.static_size), data, total
            )
        elif is_exact:
            streams = streams_of(model, "train_step", data, total, push.round_size)
        draws: PartDraws = PartDraws(push.verdict.draws, span, streams)
        with draws.intercepting():
            yield lambda: draws.lacks_span and spans.needs_exchange()


@contextlib.contextmanager
def in_inference() -> Iterator[None]:
    """Encloses a step whose batches are computed concurrently.

    Raises:
        CannotDivide: One device reproduces its numbers, which depend on the batches before.
    """

    def advance(*_: object) -> None:
        raise CannotDivide(DRAWS_IN_ORDER)

    with _replacing_kernels(True), compat.intercepting_operations([compat.GENERATOR_COUNTER], advance):
        yield


def _replacing_kernels(is_exact: bool) -> contextlib.AbstractContextManager[None]:
    """Returns a context for the seeded operations that were not made stateless. They lose their seeds, or raise."""

    def draw(name: str, operation: Callable[..., tf.Tensor], arguments: dict[str, Any]) -> tf.Tensor:
        is_seeded = not name.startswith("stateless") and (arguments.get("seed") or arguments.get("seed2"))
        if not is_seeded or tf.executing_eagerly():
            return operation(**arguments)
        if is_exact and stateful.is_reproducible(arguments["seed"], compiling.uses_xla()):
            raise CannotDivide(DRAWS_IN_ORDER)
        return operation(**arguments | {"seed": 0, "seed2": 0})

    return compat.intercepting_operations(compat.RANDOM_FUNCTIONS, draw)
