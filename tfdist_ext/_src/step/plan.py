"""The plan of a step: an immutable value, from which a trace takes all of its decisions.

The analysis gives the plan. It does not trace Keras' own code or declared steps, because that would lengthen the start
of every job. A trace of those can find that the plan does not fit; it then raises a `Replan`, which names the next one.
"""

from __future__ import annotations

import dataclasses
import re
from collections.abc import Callable
from typing import TypeVar

from absl import logging

from tfdist_ext._src.step.analysis.verdict import Verdict

_T = TypeVar("_T")
MISMATCH = "it makes different calls each time it is traced"
SEVERAL_EXCHANGES = "it needs several exchanges between the workers of a round"
USE_WORKERS = "For speed, use `tfdist_ext.MultiWorkerMirroredStrategy()`."
UNPLACED = "the random numbers of {} cannot be matched to examples"
DRAW_AT_ONCE = (
    "For speed, draw them with `keras.random` for the whole batch at once, outside of `tf.map_fn` and of branches that "
    "depend on examples."
)
_MAX_TRACES = 10


@dataclasses.dataclass(frozen=True)
class StepPlan:
    """How a step runs on the parts of a batch.

    Attributes:
        name: The step, for messages.
        verdict: How the results of the parts combine.
        communicates: Whether the step runs collectives. A replica without examples must then run it too, on a row of
            zeros whose results are masked. Otherwise it skips the step.
        applies_in_place: Whether gradients are summed and applied where the step calls the optimizer, and not after it.
    """

    name: str
    verdict: Verdict = dataclasses.field(default_factory=Verdict)
    communicates: bool = False
    applies_in_place: bool = False

    @property
    def has_early_effects(self) -> bool:
        """Whether the step changes state before its last collective."""
        verdict = self.verdict
        has_effects = verdict.writes_variables or verdict.writes_tables or verdict.advances_iterators
        return bool(has_effects or self.applies_in_place)

    def following(self, verdict: Verdict) -> StepPlan:
        """Returns the plan for a verdict. It keeps what earlier traces of the step have needed."""
        communicates = self.communicates or verdict.communicates or verdict.writes_variables
        plan = dataclasses.replace(self, verdict=verdict, communicates=communicates)
        reason = "it uses updated variables, or an optimizer that is not the compiled optimizer, or one twice"
        return plan.in_place(reason) if verdict.applies_in_place else plan

    def in_place(self, reason: str) -> StepPlan:
        """Returns the plan that applies gradients in place."""
        if not self.applies_in_place:
            logging.info("The gradients of %s are applied in place because %s.", self.name, reason)
        return dataclasses.replace(self, communicates=True, applies_in_place=True)


# Keras and AutoGraph re-create an exception from its type and message, so these have no attributes.
class Replan(Exception):  # noqa: N818 - a signal between two traces, not an error
    """The trace must be repeated. The base class keeps the plan."""

    def revise(self, plan: StepPlan) -> StepPlan:
        """Returns the plan of the next trace."""
        return plan


class Communicates(Replan):
    """The step runs a collective, or has results of unknown shape, so a replica without examples cannot skip it."""

    def revise(self, plan: StepPlan) -> StepPlan:
        """See `Replan`."""
        return dataclasses.replace(plan, communicates=True)


class NeedsInPlace(Replan):
    """The step depends on the result of applying gradients. The message is the reason."""

    def revise(self, plan: StepPlan) -> StepPlan:
        """See `Replan`."""
        return plan.in_place(str(self))


class AssignsInLoops(Replan):
    """The step assigns variables in a loop or a nested function. The message has their `id`s."""

    def revise(self, plan: StepPlan) -> StepPlan:
        """See `Replan`."""
        found = plan.verdict.assigned_in_loops | set(map(int, re.findall(r"#(\d+)", str(self))))
        return dataclasses.replace(plan, verdict=dataclasses.replace(plan.verdict, assigned_in_loops=found))


class NeedsSeveralExchanges(Replan):
    """The step needs more communication than the one exchange that the workers of a round can make."""

    def revise(self, plan: StepPlan) -> StepPlan:
        """See `Replan`."""
        return dataclasses.replace(
            plan, verdict=plan.verdict.on_whole_batch(SEVERAL_EXCHANGES, remedy=USE_WORKERS)
        )


class DiffersFromAnalysis(Replan):
    """The step did not make the calls that its verdict refers to."""

    def revise(self, plan: StepPlan) -> StepPlan:
        """See `Replan`."""
        if plan.applies_in_place:  # The abandoned trace has already applied gradients.
            raise NotImplementedError(
                f"{plan.name} cannot be distributed, because {MISMATCH}. Decorate it with "
                '`@tfdist_ext.batch.reduction("global")`.'
            ) from None
        remedy = "For speed, keep what changes between steps in variables, and not in Python."
        return dataclasses.replace(plan, verdict=plan.verdict.on_whole_batch(MISMATCH, True, remedy))


class UnplacedDraw(Replan):
    """The step draws random numbers whose position in the batch is unknown. The message is the reason."""

    def revise(self, plan: StepPlan) -> StepPlan:
        """See `Replan`."""
        reason = re.findall(r"the random numbers of .* to examples", str(self))[-1]
        if plan.applies_in_place or plan.verdict.writes_variables:  # The abandoned trace has effects.
            raise NotImplementedError(
                f"{plan.name} cannot be distributed, because {reason}. Decorate it with "
                '`@tfdist_ext.batch.reduction("global")`.'
            ) from None
        return dataclasses.replace(plan, verdict=plan.verdict.on_whole_batch(reason, remedy=DRAW_AT_ONCE))


def settle(plan: StepPlan, trace: Callable[[StepPlan], _T]) -> tuple[StepPlan, _T]:
    """Traces a step, and returns the plan that fits it with the result of `trace`.

    Raises:
        NotImplementedError: No plan fits.
    """
    for _ in range(_MAX_TRACES):
        try:
            return plan, trace(plan)
        except Replan as signal:
            plan = signal.revise(plan)
    raise NotImplementedError(
        f"{plan.name} cannot be distributed, because it changes the model each time it is traced. Create metrics and "
        "layers in the model's constructor."
    )
