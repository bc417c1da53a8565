"""Gives each replica a stream of its own where draws are not planned, as in custom loops and asynchronous pushes."""

from __future__ import annotations

from collections.abc import Callable

import keras
import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.step import replica_state
from tfdist_ext._src.step.analysis import call_sites
from tfdist_ext._src.step.analysis import trace as trace_lib
from tfdist_ext._src.step.keras.draws import parts, slicing
from tfdist_ext._src.step.keras.hooks import hooks_of


def next_on_replica(original: Callable[..., tf.Tensor]) -> Callable[..., tf.Tensor]:
    """Returns the replacement of `SeedGenerator.next`. The generator's state is always that of one device."""

    def next_seed(self: keras.random.SeedGenerator, ordered: bool = True) -> tf.Tensor:
        seed, sites = original(self, ordered), call_sites.current()
        site = None if sites is None else sites.next((id(self), "seed"))
        if trace := trace_lib.current():
            return trace.seed(site, seed)
        if parts.are_planned() or site in call_sites.verdict().shared_seeds:
            return seed
        stream = _stream_of_this_thread()
        return slicing.seed_of_stream(seed, stream) if tf.is_tensor(stream) or stream else seed

    return next_seed


def _stream_of_this_thread() -> int | tf.Tensor:
    if (replica := replica_state.current_replica()) is not None:
        return parts.stream_of(replica)
    context = tf.distribute.get_replica_context()
    hooks = None if context is None else hooks_of(context.strategy)
    return 0 if hooks is None else hooks.stream_of_replica(compat.local_replica(context))
