"""Gives the replicas of a strategy one generator for `keras.random` calls without a seed.

Keras creates its global generator lazily and per thread, which fails inside a distributed step. Each strategy has a
generator of its own instead. While a Keras loop runs it is the caller's global generator, so the stream continues from
`keras.utils.set_random_seed` and is part of checkpoints.
"""

from __future__ import annotations

import contextlib
import dataclasses
from collections.abc import Callable, Iterator

import keras
import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.step import replica_state

_ATTRIBUTE = "_tfdist_ext_seed_generator"


@dataclasses.dataclass
class _Loop:
    """A running Keras loop: its strategy, its thread's global state, and the generator that it replaced there."""

    strategy: tf.distribute.Strategy
    state: dict[str, keras.random.SeedGenerator | None]
    replaced: keras.random.SeedGenerator | None = None

    def adopt(self, generator: keras.random.SeedGenerator) -> None:
        if self.state.get(compat.GLOBAL_SEED_GENERATOR) is not generator:
            self.replaced = self.state.get(compat.GLOBAL_SEED_GENERATOR) or keras.random.SeedGenerator()
            generator.state.assign(self.replaced.state.numpy())
            self.state[compat.GLOBAL_SEED_GENERATOR] = generator


_loops: list[_Loop] = []


@contextlib.contextmanager
def continuing_stream(strategy: tf.distribute.Strategy) -> Iterator[None]:
    """Lets the steps of a Keras loop continue this thread's global random stream."""
    loop = _Loop(strategy, compat.keras_thread_state())
    if generator := vars(strategy).get(_ATTRIBUTE):
        replica_state.outside_of_everything(lambda: loop.adopt(generator))
    _loops.append(loop)
    try:
        yield
        if loop.replaced is not None:
            loop.replaced.state.assign(vars(strategy)[_ATTRIBUTE].state.numpy())
    finally:
        _loops[:] = [other for other in _loops if other is not loop]
        if loop.replaced is not None:
            loop.state[compat.GLOBAL_SEED_GENERATOR] = loop.replaced


def generator_in_steps(
    original: Callable[[], keras.random.SeedGenerator],
) -> Callable[[], keras.random.SeedGenerator]:
    """Returns the replacement of Keras' `global_seed_generator`."""

    def global_seed_generator() -> keras.random.SeedGenerator:
        replica = replica_state.current_replica()
        if replica is None:
            return original()
        strategy = replica.strategy or (_loops[-1].strategy if _loops else None)
        if strategy is None:
            return replica_state.outside_of_everything(lambda: keras.random.SeedGenerator(0))
        if _ATTRIBUTE not in vars(strategy):
            vars(strategy)[_ATTRIBUTE] = replica_state.outside_of_everything(lambda: _create(strategy))
        return vars(strategy)[_ATTRIBUTE]

    return global_seed_generator


def _create(strategy: tf.distribute.Strategy) -> keras.random.SeedGenerator:
    loop = next((loop for loop in _loops if loop.strategy is strategy), None)
    with strategy.scope():
        generator = keras.random.SeedGenerator(None if loop is None else 0, name="global_seed_generator")
    if loop is not None:
        loop.adopt(generator)
    return generator
