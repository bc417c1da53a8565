"""Which direction do the steps taken so far suggest?

The vectors stay on the parameter servers. What L-BFGS needs of them are the products of each with each, from which the
direction follows as a sum of them; so only a small table of numbers travels, once an iteration.
"""

from __future__ import annotations

import numpy as np


class Curvature:
    """The products of the vectors that L-BFGS keeps: steps, changes of the gradient, and the gradient.

    The vectors are numbered: step i is vector i, the change of the gradient over it vector `size + i`, and the gradient
    vector `2 * size`.

    Args:
        size: Pairs of a step and a change to keep.

    References:
        Chen et al., "Large-scale L-BFGS using MapReduce", 2014: the two loops of L-BFGS on products of vectors.
    """

    def __init__(self, size: int):
        self._size = size
        self._products = np.zeros([2 * size + 1, 2 * size + 1])
        self._pairs: list[int] = []  # Oldest first.

    @property
    def gradient(self) -> int:
        """The number of the gradient."""
        return 2 * self._size

    @property
    def is_empty(self) -> bool:
        """True where no pair is kept: the direction is that of steepest descent."""
        return not self._pairs

    @property
    def next_pair(self) -> int:
        """The number of the next pair: one that is not in use, or the oldest."""
        unused = set(range(self._size)) - set(self._pairs)
        return min(unused) if unused else self._pairs[0]

    def forget(self) -> None:
        """Begins again with steepest descent."""
        self._pairs.clear()

    def note_gradient(self, products: np.ndarray) -> None:
        """Takes the products of all vectors with a new gradient."""
        self._note(self.gradient, products)

    def note_pair(self, pair: int, products: np.ndarray) -> None:
        """Takes in a new pair and the gradient that came with it.

        Args:
            pair: Its number, as `next_pair` said.
            products: Products of all vectors with the step, with the change and with the gradient: [vectors, 3].
        """
        for vector, of_vector in zip((pair, self._size + pair, self.gradient), products.T, strict=True):
            self._note(vector, of_vector)
        self._pairs = [kept for kept in self._pairs if kept != pair]
        step_change = self._products[pair, self._size + pair]
        lengths = self._products[pair, pair] * self._products[self._size + pair, self._size + pair]
        # Along a step over which the slope did not grow, the inverse of the curvature is no length to go.
        if step_change > np.finfo(np.float64).eps * np.sqrt(lengths):
            self._pairs.append(pair)

    def _note(self, vector: int, products: np.ndarray) -> None:
        self._products[vector, :] = self._products[:, vector] = products

    def direction(self) -> np.ndarray:
        """Returns by which numbers the vectors are multiplied, and then summed, to make the direction to go.

        Example:
            >>> Curvature(1).direction().tolist()  # No pair yet: against the gradient.
            [0.0, 0.0, -1.0]
        """
        factors = np.zeros(2 * self._size + 1)
        factors[self.gradient] = 1.0
        shares = {}
        for pair in reversed(self._pairs):
            change = self._size + pair
            shares[pair] = factors @ self._products[:, pair] / self._products[pair, change]
            factors[change] -= shares[pair]
        if self._pairs:
            newest, change = self._pairs[-1], self._size + self._pairs[-1]
            factors *= self._products[newest, change] / self._products[change, change]
        for pair in self._pairs:
            change = self._size + pair
            factors[pair] += shares[pair] - factors @ self._products[:, change] / self._products[pair, change]
        return 0.0 - factors
