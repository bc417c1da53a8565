"""Lets a distributed dataset continue the sequence of orders that its shuffles yielded in earlier ones.

On one device, a shuffle owns a seed generator, which every pipeline that contains the shuffle advances. Workers of
parameter servers use copies of it, so the chief counts the orders that they have taken.
"""

from __future__ import annotations

import collections
from collections.abc import Sequence

from tfdist_ext._src.data.seeded_graph import SeededGraph

_num_orders: collections.Counter[str] = collections.Counter()


class OrderHistory:
    """The place of one distributed dataset in the sequences of its shuffles.

    Args:
        graphs: The pipelines of its shards, which read each pass in parallel.
    """

    def __init__(self, graphs: Sequence[SeededGraph]) -> None:
        self._graphs = list({id(graph): graph for graph in graphs}.values())
        self._names = list(self._orders_of_pass(is_read=True))
        self._start: list[int] | None = None
        self._own: collections.Counter[str] = collections.Counter()
        for graph in self._graphs:
            graph.keep_fixed_orders()

    def start(self) -> list[int]:
        """Returns the number of earlier orders of each shuffle. The first call fixes them."""
        if self._start is None:
            self.restore([_num_orders[name] for name in self._names])
        return list(self._start or ())

    def restore(self, start: Sequence[int]) -> None:
        """Sets the result of `start`, unless it is that of other shuffles. An empty one starts all sequences anew."""
        start = list(start) or [0] * len(self._names)
        if start == self._start or len(start) != len(self._names):
            return
        self._start = start
        for name, count in zip(self._names, start, strict=True):
            _num_orders[name] = count + self._own[name]
        for graph in self._graphs:
            graph.earlier_draws = dict(zip(self._names, start, strict=True))

    def count_pass(self, *, is_read: bool) -> None:
        """Counts the orders of a pass that is being opened."""
        self.start()
        orders = self._orders_of_pass(is_read=is_read)
        self._own.update(orders)
        _num_orders.update(orders)

    def _orders_of_pass(self, *, is_read: bool) -> dict[str, int]:
        return {name: count for graph in self._graphs for name, count in graph.draws_of_pass(is_read).items()}
