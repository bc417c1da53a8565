"""Describes a slow worker."""

from __future__ import annotations

import dataclasses


@dataclasses.dataclass(frozen=True)
class Straggler:
    """A slow worker.

    Attributes:
        task: The worker's name, such as "worker:1".
        phase: The phase with the largest delay: "input", "compute", "apply", "network", or "between" for callbacks.
        factor: Duration of that phase relative to the median of the other workers, for equal numbers of examples.
        since: Start of the slow period, in Unix seconds.
        until: End of the slow period, in Unix seconds.
        is_persistent: Whether the worker was still slow at the end of the run.
        lost_seconds: Total delay relative to the other workers.
        lost_share: The delay as a fraction of the slow period.
        is_intermittent: Whether the worker was slow only in parts of that period.
        share: Its share of each batch while it was slow, as a multiple of an even one.
    """

    task: str
    phase: str
    factor: float
    since: float
    until: float
    is_persistent: bool
    lost_seconds: float
    lost_share: float
    is_intermittent: bool = False
    share: float = 1.0
