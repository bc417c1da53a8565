"""Interprets the argument `shares` of a strategy. Pure."""

from __future__ import annotations

import dataclasses
import numbers
from collections.abc import Mapping, Sequence

AUTO, EVEN = "auto", "even"
_LARGEST_WEIGHT = 1000

Given = str | Sequence[int] | None


def checked(given: Given, num_workers: int | None = None) -> str | tuple[int, ...] | None:
    """Returns the argument with a tuple for its weights.

    Raises:
        ValueError: It is invalid, or does not have a weight for each of `num_workers`.
    """
    if given is None or (isinstance(given, str) and given in (AUTO, EVEN)):
        return given
    weights = given if isinstance(given, (list, tuple)) else ()
    if not weights or not all(
        isinstance(one, numbers.Integral) and 1 <= int(one) <= _LARGEST_WEIGHT for one in weights
    ):
        raise ValueError(
            f'`shares` must be "{AUTO}", "{EVEN}", or an integer from 1 to {_LARGEST_WEIGHT} for each worker, such as '
            f"3,3,1; received {given!r}."
        )
    if num_workers not in (None, len(weights)):
        raise ValueError(
            f"`shares` has {len(weights)} weights, but the job has {num_workers} "
            f"worker{'s' * (num_workers != 1)}. Give one weight for each worker, beginning with the chief."
        )
    return tuple(map(int, weights))


@dataclasses.dataclass(frozen=True)
class Request:
    """How the workers of a strategy divide batches.

    Attributes:
        weights: Fixed weights, or None to begin with even shares.
        measures: Whether the shares follow the workers' speed. It is the same on all workers.
        is_explicit: Whether the user has asked for shares that may be uneven.
        why_even: Why the default does not measure, if the workers are on several hosts.
        may_lose_a_worker: Whether training continues without a worker until it is replaced.
    """

    weights: tuple[int, ...] | None = None
    measures: bool = False
    is_explicit: bool = False
    why_even: str | None = None
    may_lose_a_worker: bool = False

    @property
    def may_be_uneven(self) -> bool:
        """Whether the workers can get different shares."""
        return self.measures or self.weights is not None


def decide(
    given: str | tuple[int, ...] | None,
    *,
    num_workers: int,
    num_hosts: int,
    unsupported: Mapping[str, object],
    unmeasured: Mapping[str, object],
    inexact: Mapping[str, object],
) -> Request:
    """Decides from facts that are the same on all workers. Each mapping tells for some features whether they are used.

    Args:
        given: The result of `checked`.
        num_workers: The number of workers.
        num_hosts: The number of their hosts.
        unsupported: Features that need even shares.
        unmeasured: Features under which a worker cannot tell its own time from waiting.
        inexact: Features whose result depends on the shares.

    Raises:
        ValueError: The given shares are impossible.

    Example:
        >>> none = {"unsupported": {}, "unmeasured": {}, "inexact": {}}
        >>> [decide(None, num_workers=2, num_hosts=hosts, **none).measures for hosts in (1, 2)]
        [False, True]
    """
    if num_workers == 1 or given == EVEN or (isinstance(given, tuple) and len(set(given)) == 1):
        return Request()
    if given is None:
        feature = _first_used({**unsupported, **unmeasured, **inexact})
        why_even = f"the strategy uses {feature}" if feature and num_hosts > 1 else None
        return Request(measures=num_hosts > 1 and not feature, why_even=why_even)
    if feature := _first_used(unsupported):
        raise ValueError(f"`shares={given!r}` is unsupported with {feature}. Remove `shares`.")
    if isinstance(given, tuple):
        return Request(given, is_explicit=True)
    if feature := _first_used(unmeasured):
        raise ValueError(
            f'`shares="{AUTO}"` cannot measure the workers under {feature}. Give a weight for each worker, or set '
            "TFDIST_EXT_ALL_REDUCE=ring."
        )
    return Request(measures=True, is_explicit=True)


def _first_used(features: Mapping[str, object]) -> str | None:
    return next((name for name, is_used in features.items() if is_used), None)
