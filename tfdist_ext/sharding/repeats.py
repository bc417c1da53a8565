"""Finds the distinct IDs of a batch once, for both its lookups and its gradient."""

from __future__ import annotations

import dataclasses

import numpy as np

from tfdist_ext.collectives.buffer_pool import BufferPool

# Only aligns, so that TensorFlow does not copy results. Their sizes change from step to step.
_aligned = BufferPool(max_buffers_of_a_size=0)


@dataclasses.dataclass(frozen=True, eq=False)
class Repeats:
    """The relation between some IDs and the distinct ones among them.

    Attributes:
        firsts: The first position of each distinct ID.
        places: For each position, the index of its ID in `firsts`.
        others: All other positions. Those of one ID ascend.

    Example:
        >>> repeats = Repeats.of(np.array([7, 3, 7, 7]))
        >>> repeats.firsts, repeats.places
        (array([1, 0]), array([1, 0, 1, 1]))
        >>> repeats.sum(np.array([[1.0], [2.0], [3.0], [4.0]])).ravel()
        array([2., 8.])
    """

    firsts: np.ndarray
    places: np.ndarray
    others: np.ndarray

    @classmethod
    def of(cls, ids: np.ndarray) -> Repeats:
        """Returns the repeats of non-negative int64 IDs. The distinct ones are in ascending order."""
        bits = len(ids).bit_length()
        if int(ids.max(initial=0)).bit_length() + bits < 64:
            # Sorting values is several times faster than sorting positions.
            packed = ids << bits
            packed |= np.arange(len(ids))
            packed.sort()
            order, ids = packed & (1 << bits) - 1, packed >> bits
        else:
            order = ids.argsort(kind="stable")
            ids = ids.take(order)
        return cls._of_sorted(order, ids[1:] != ids[:-1])

    @classmethod
    def of_keys(cls, tables: np.ndarray, keys: np.ndarray) -> Repeats:
        """Like `of`, for pairs of a table and any int64 key."""
        order = keys.argsort()
        ranks = np.zeros(len(keys), np.int64)
        ranks[order[1:]] = (np.diff(keys.take(order)) != 0).cumsum()
        return cls.of(tables * len(keys) + ranks)

    @classmethod
    def none(cls, count: int) -> Repeats:
        """Returns the repeats of IDs that are all taken as distinct."""
        return cls(np.arange(count), np.arange(count), np.arange(0))

    @classmethod
    def _of_sorted(cls, order: np.ndarray, differs: np.ndarray) -> Repeats:
        is_first = np.concatenate([np.ones(min(len(order), 1), bool), differs])
        places = np.empty_like(order)
        places[order] = is_first.cumsum() - 1
        return cls(order.take(np.flatnonzero(is_first)), places, order.take(np.flatnonzero(~is_first)))

    def reordered(self, order: np.ndarray) -> Repeats:
        """Returns these repeats with the distinct IDs in another order."""
        inverse = np.empty_like(order)
        inverse[order] = np.arange(len(order))
        return Repeats(self.firsts.take(order), inverse.take(self.places), self.others)

    def sum(self, rows: np.ndarray) -> np.ndarray:
        """Returns the sum of the rows of each distinct ID, added in the order of their positions."""
        sums = take(rows, self.firsts)
        if len(self.others):
            target, terms = _in_pairs(sums), _in_pairs(rows.take(self.others, 0))
            width = target.shape[1]
            # `add.at` is fast only for vectors.
            places = (self.places.take(self.others) * width)[:, None] + np.arange(width)
            with np.errstate(over="ignore", invalid="ignore"):  # Loss scaling overflows on purpose.
                np.add.at(target.reshape(-1), places.reshape(-1), terms.reshape(-1))
        return sums


def take(rows: np.ndarray, positions: np.ndarray) -> np.ndarray:
    """Returns the rows at valid positions, in memory that TensorFlow can use without a copy."""
    result = _aligned.take(len(positions) * rows.shape[1], rows.dtype).reshape(len(positions), rows.shape[1])
    return rows.take(positions, 0, result, "clip")  # The default mode writes to a temporary array.


def _in_pairs(rows: np.ndarray) -> np.ndarray:
    """Views float rows as complex numbers, which halves the number of additions and changes none."""
    is_paired = rows.dtype in (np.float32, np.float64) and rows.shape[1] % 2 == 0
    return rows.view(f"c{2 * rows.itemsize}") if is_paired else rows
