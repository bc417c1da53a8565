"""Options of elastic training."""

from __future__ import annotations

import dataclasses
import math

from tfdist_ext._src.cluster import environment


@dataclasses.dataclass(frozen=True, kw_only=True)
class EvictStragglers:
    """Replaces a persistently slow worker with a spare, or continues without it if that is faster.

    Attributes:
        slowdown: How many times as long as the median of the other workers a worker must take per batch.
        window_seconds: For how long it must have been that slow.

    Example:
        >>> Elastic(min_workers=2, max_workers=3, evict=EvictStragglers(slowdown=1.5)).evict.window_seconds
        60.0
    """

    slowdown: float = 2.0
    window_seconds: float = 60.0

    def __post_init__(self) -> None:
        _require_above("slowdown", self.slowdown, 1)
        _require_above("window_seconds", self.window_seconds, 0)


@dataclasses.dataclass(frozen=True, kw_only=True)
class Elastic:
    """Lets training continue while workers fail, return or start late.

    TF_CONFIG lists the workers that may take part. Synchronous workers always divide the same global batches, so the
    result does not depend on how many of them there are.

    Attributes:
        min_workers: The fewest workers that train. Fewer wait for others.
        max_workers: The most workers that train; the others are spares. None uses all workers.
        timeout_seconds: How long a worker waits without a group that trains before it raises `WorkersLostError`.
        evict: An `EvictStragglers` rule, or None to keep slow workers.
        restart: Whether to leave recovery to the launcher, which restarts the remaining workers from the last
            checkpoint. Custom loops, per-worker input and tables sharded over workers require this. It is implied by
            TensorFlow's collectives (the default on GPUs), sharded weights or optimizers, `layout` and lossy transfer.

    Example:
        >>> Elastic(min_workers=2).max_workers is None
        True
    """

    min_workers: int
    max_workers: int | None = None
    timeout_seconds: float = 300.0
    evict: EvictStragglers | None = None
    restart: bool = False

    def __post_init__(self) -> None:
        _require_count("min_workers", self.min_workers, 1)
        if self.max_workers is not None:
            _require_count("max_workers", self.max_workers, self.min_workers)
        _require_above("timeout_seconds", self.timeout_seconds, 0)
        if not isinstance(self.evict, EvictStragglers | None):
            raise ValueError(
                f"Argument `evict` must be a `tfdist_ext.EvictStragglers` or None; received {self.evict!r}."
            )


def of_launcher(min_workers: int, max_workers: int | None = None) -> Elastic:
    """Returns the options of a program that passes none.

    A replacement may take as long to start as the first workers, so a longer startup timeout applies to it too.
    """
    default = Elastic.timeout_seconds
    timeout_seconds = max(default, environment.start_timeout_seconds(default))
    return Elastic(min_workers=min_workers, max_workers=max_workers, timeout_seconds=timeout_seconds)


def _require_count(name: str, value: object, lowest: int) -> None:
    if isinstance(value, bool) or not isinstance(value, int) or value < lowest:
        raise ValueError(f"Argument `{name}` must be an integer of at least {lowest}; received {value!r}.")


def _require_above(name: str, value: object, bound: float) -> None:
    if isinstance(value, bool) or not isinstance(value, (int, float)) or not bound < value < math.inf:
        raise ValueError(f"Argument `{name}` must be a finite number above {bound}; received {value!r}.")
