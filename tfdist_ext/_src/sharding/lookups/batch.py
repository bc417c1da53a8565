"""Collects the lookups of a graph, which layers make one after another, and then builds them together."""

from __future__ import annotations

import functools
from collections.abc import Sequence

import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.sharding import fusion
from tfdist_ext._src.sharding.lookups import stacks
from tfdist_ext._src.sharding.lookups.stacks import Fetch, Found, Lookup


class Batch:
    """Lookups that share one exchange.

    Args:
        fetch: Builds the exchange.
        done: An operation for which nothing waits yet. All results will.
        device: Where the exchange runs; by default, where `build` is called.
    """

    def __init__(self, fetch: Fetch, done: tf.Operation, device: str = ""):
        self._fetch, self._done, self._device = fetch, done, device
        self._dependents = fusion.Dependents(done)
        self._placeholder = functools.cache(fusion.placeholder)
        self._lookups: list[Lookup] = []
        self._stand_ins: list[tf.Operation] = []

    def accepts(self, lookup: Lookup) -> bool:
        """Returns whether a lookup can join, which it cannot if its inputs wait for the exchange."""
        return not self._dependents.include_any([lookup.ids, lookup.fallback, *lookup.state])

    def add(self, lookup: Lookup) -> Found:
        """Returns the result of a lookup, which has a value once `build` has been called."""
        specs = stacks.specs_of(lookup.table)
        inputs = list(map(self._placeholder, _present(specs)))
        with tf.control_dependencies([self._done]):
            results = tf.identity_n(inputs)
        self._lookups.append(lookup)
        self._stand_ins.append(results[0].op)
        following = iter(results)
        return Found(*(None if spec is None else next(following) for spec in specs))

    def build(self) -> None:
        """Builds the exchange."""
        with compat.no_recording(), tf.control_dependencies(None), self._done.graph.device(self._device):
            for op, found in zip(self._stand_ins, stacks.resolve(self._lookups, self._fetch), strict=True):
                for index, tensor in enumerate(_present(found)):
                    compat.replace_input(op, index, tensor)


def _present(found: Found) -> Sequence[tf.Tensor]:
    return [field for field in found if field is not None]
