"""How stale may a worker be, and whom do we wait for? What the user chooses.

Small frozen dataclasses; each names the rule that carries it out. `rule.py` says how to write another one.
"""

from __future__ import annotations

import dataclasses
import math

from tfdist_ext._src.parameter_server.update_policies.arguments import require_choice, require_count
from tfdist_ext._src.parameter_server.update_policies.clocks import ClockRule, FreeRule
from tfdist_ext._src.parameter_server.update_policies.damping import Damping
from tfdist_ext._src.parameter_server.update_policies.deadlines import DeadlineRule, MergingRule
from tfdist_ext._src.parameter_server.update_policies.parts import PartsRule
from tfdist_ext._src.parameter_server.update_policies.rounds import RoundRule
from tfdist_ext._src.parameter_server.update_policies.rule import Rule


@dataclasses.dataclass(frozen=True)
class Synchronous:
    """Combines one push per worker into each update, as if their batches formed one global batch.

    Gradients of mean losses are averaged, and those of summed losses are summed.

    Attributes:
        num_backup_workers: Number of slowest workers that a step does not wait for. Their pushes are dropped and
            counted. With `divide_batch`, the number of late parts that free workers compute again; the first result
            counts.
        max_staleness: Maximum staleness, in steps, at which a late push can still join a later round.
        divide_batch: Whether the pushes of an update are the parts of one batch, so that the result is that of one
            device. Faster workers get larger parts. Otherwise, each worker computes a batch of its own.

    Example:
        >>> Synchronous(num_backup_workers=1)
        Synchronous(num_backup_workers=1, max_staleness=0, divide_batch=False)

    References:
        J. Chen, X. Pan, R. Monga, S. Bengio, R. Jozefowicz, "Revisiting Distributed Synchronous SGD",
        arXiv:1604.00981, 2016.
    """

    num_backup_workers: int = 0
    max_staleness: int = 0
    divide_batch: bool = False

    def __post_init__(self):
        require_count("num_backup_workers", self.num_backup_workers)
        require_count("max_staleness", self.max_staleness)
        if self.divide_batch and self.max_staleness:
            raise ValueError(
                "Argument `max_staleness` must be 0 with `divide_batch=True`, because all parts of a batch use the "
                f"same variables; received {self.max_staleness}. Remove one of the two."
            )

    @property
    def damping(self) -> Damping | None:
        """None, because a round is one update of the full learning rate."""
        return None

    def rule(self, num_workers: int, too_few_workers: str) -> Rule:
        """Returns the rule that implements this policy."""
        if self.num_backup_workers >= num_workers:
            raise ValueError(
                "Argument `num_backup_workers` must be less than the number of workers; received "
                f"{self.num_backup_workers} for {num_workers} workers. Try {num_workers - 1} at most."
            )
        if self.divide_batch:
            return PartsRule(num_workers, self.num_backup_workers, follows_speed=True)
        return RoundRule(num_workers, self.num_backup_workers, self.max_staleness, too_few_workers)


@dataclasses.dataclass(frozen=True)
class EqualParts(Synchronous):
    """What `Synchronous(divide_batch=True)` becomes with deterministic operations: parts do not depend on timing."""

    divide_batch: bool = True

    def rule(self, num_workers: int, too_few_workers: str) -> Rule:
        """Returns the rule that implements this policy."""
        return PartsRule(num_workers, self.num_backup_workers, follows_speed=False)


@dataclasses.dataclass(frozen=True)
class BoundedStaleness:
    """Asynchronous training in which no applied push is more than s updates stale.

    When a slow worker's push reaches the bound, further updates are blocked. `late` controls what happens then.

    Attributes:
        max_staleness: s. Infinity (`math.inf`) for no bound. 0 is sequential SGD, in the order of the dataset.
        clock: "version": no applied push is older than s updates, by construction. "worker": no worker is more
            than s batches ahead of the slowest (stale synchronous parallel), and waits if it would be.
        late: What happens at the bound of the version clock. None, the default, selects "wait": each push is one
            optimizer update, and a worker waits while its push cannot be applied. "merge": no worker waits. Pushes of
            one base version are averaged into one update, so the number of updates depends on timing. "drop": like
            "wait", but a push that blocks the others is dropped and counted, at most once per batch.
        damping: Function from staleness to a learning rate factor, such as `InverseStaleness()`.

    Example:
        >>> BoundedStaleness(max_staleness=8, late="drop").max_staleness
        8
    """

    max_staleness: float = 4
    clock: str = "version"
    late: str | None = None
    damping: Damping | None = None

    def __post_init__(self):
        if self.max_staleness != math.inf:
            require_count("max_staleness", self.max_staleness)
        require_choice("clock", self.clock, ("version", "worker"))
        late = "wait" if self.late is None else self.late
        require_choice("late", late, ("merge", "wait", "drop"))
        object.__setattr__(self, "late", late)
        if self.clock == "worker" and self.late == "drop":
            raise ValueError(
                'Argument `late` must not be "drop" with `clock="worker"`, where no push is ever too late. Leave it '
                'out, or try `clock="version"`.'
            )
        _require_damping(self.damping)

    @property
    def merges(self) -> bool:
        """Whether an update may be made of several pushes."""
        return self.clock == "version" and self.late == "merge" and self.max_staleness > 0

    def rule(self, num_workers: int, too_few_workers: str) -> Rule:
        """Returns the rule that implements this policy."""
        if self.clock == "worker":
            return ClockRule(self.max_staleness)
        if self.merges:
            return MergingRule(self.max_staleness)
        return DeadlineRule(self.max_staleness, gives_up=self.late == "drop")


@dataclasses.dataclass(frozen=True)
class Asynchronous:
    """Applies each push on arrival. Staleness is recorded but not bounded.

    Attributes:
        damping: Function from staleness to a learning rate factor, such as `InverseStaleness()`.
    """

    damping: Damping | None = None

    def __post_init__(self):
        _require_damping(self.damping)

    def rule(self, num_workers: int, too_few_workers: str) -> Rule:
        """Returns the rule that implements this policy."""
        return FreeRule()


def _require_damping(damping: Damping | None) -> None:
    if damping is not None and (not callable(damping) or isinstance(damping, type)):
        raise ValueError(
            f"Argument `damping` must be None or a function from staleness to a factor; received {damping!r}. Try "
            "`InverseStaleness()`."
        )
