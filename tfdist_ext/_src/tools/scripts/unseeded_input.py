"""Reads the input of a script as if it had no seed, although one was generated for it; see `generated_seed`."""

from __future__ import annotations

import collections
import functools
import sys
import traceback
from collections.abc import Callable, Iterable
from typing import Any

import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.data import seeding
from tfdist_ext._src.step.inputs import generated_seed
from tfdist_ext._src.step.keras import trainer
from tfdist_ext._src.step.loop import loop as loops
from tfdist_ext._src.step.loop.epochs import Epochs, Reader, WrappingReader, track_input_with


@functools.cache
def install() -> None:
    """Takes part in all later loops."""
    trainer.join_every_loop(_count)
    track_input_with(_wrap)
    compat.replace(tf.data.Dataset, "__iter__", _reseeding)


def _reseeding(original: Callable[[tf.data.Dataset], Any]) -> Callable[[tf.data.Dataset], Any]:
    """Gives each pass of the script's own loops new numbers. Counting by line lets the leader alone read elsewhere."""
    passes: collections.Counter[tuple[str, int]] = collections.Counter()

    def iterate(dataset: tf.data.Dataset) -> Any:
        if not (tf.executing_eagerly() and generated_seed.is_in_force()) or (line := _reading_line()) is None:
            return original(dataset)
        passes[line] += 1
        iterator = original(dataset := seeding.reseeded(dataset, line, passes[line] - 1))
        iterator.tfdist_dataset = dataset  # It owns the seed generators of this pass.
        return iterator

    return iterate


def _reading_line() -> tuple[str, int] | None:
    """Returns the module and line that iterate over a dataset, unless they belong to Keras or to this package."""
    lines = (
        (frame.f_globals.get("__name__", ""), line) for frame, line in traceback.walk_stack(sys._getframe(1))
    )
    module, line = next(
        ((name, line) for name, line in lines if name != __name__ and name.partition(".")[0] != "tensorflow"),
        ("", 0),
    )
    return None if module.partition(".")[0] in ("keras", "tfdist_ext") else (module, line)


def _count(loop: loops.Loop) -> tuple[()]:
    # Calls inside a callback are not repeated by a run that resumes.
    if loop.strategy is not None and not (loop.is_repeated or any(loops.running())):
        generated_seed.begin_call(loop.kind)
    return ()


def _wrap(reader: Reader, data: object) -> Reader:
    return _Reshuffling(reader)


class _Reshuffling(WrappingReader):
    def create_dataset(self, epochs: Epochs) -> Any:
        if isinstance(epochs.data_adapter, compat.KerasArrayDataAdapter) and generated_seed.is_in_force():
            compat.reshuffle_arrays(epochs.data_adapter, generated_seed.of_call())
        dataset = self.inner.create_dataset(epochs)
        # A distributed dataset does this itself.
        return seeding.reseeding(dataset) if isinstance(dataset, tf.data.Dataset) else dataset

    def passes(self, epochs: Epochs) -> Iterable[Any]:
        return self.inner.passes(epochs)
