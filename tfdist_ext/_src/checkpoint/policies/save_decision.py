"""Is a save due, or has somebody asked to stop: the same answer on all workers?"""

from __future__ import annotations

from tfdist_ext._src.checkpoint.policies.pace import Pace
from tfdist_ext._src.checkpoint.policies.save_policies import SavePolicy, SaveProgress, SaveUnion
from tfdist_ext._src.checkpoint.workers.participants import Participants


class SaveDecision:
    """Decides after each step.

    Workers ask each other after every slow step. Between fast steps, they ask only after one of them has raised the
    flag that the step's all-reduce carries, or a few times a second if no all-reduce carries it.

    Args:
        policy: Says when to save.
        pace: Of the training.
        participants: Who saves together.

    Attributes:
        next_check: Step at which the workers ask each other again.
    """

    def __init__(self, policy: SavePolicy, pace: Pace, participants: Participants):
        self._policy = policy
        self._pace = pace
        self._participants = participants
        self.next_check = 0
        # The value of `next_check` as long as the flag replaces it.
        self._suspended_check: int | None = None
        self._flagged_reason: str | None = None

    def made(self, step: int, now: float, stop_signal: int) -> tuple[str | None, int]:
        """Returns why to save now, or None, and the signal because of which to stop, or 0.

        Args:
            step: Updates applied.
            now: Seconds.
            stop_signal: The signal that has asked this task to stop, or 0. Among workers, the highest one counts.
        """
        progress = self._pace.progress(step, now)
        if len(self._participants.task_names) == 1:
            return self._policy.is_due(progress), stop_signal
        flag = self._participants.take_flag()
        relies_on_flag = flag is not None and self._suspended_check == self.next_check
        if not (flag if relies_on_flag else step >= self.next_check):
            # Policies without a clock give the same answer on all workers.
            reason, wants_check = self._first_reason(progress, needs_clock=False), bool(stop_signal)
            if relies_on_flag and self._participants.index == 0:
                self._flagged_reason = None if reason else self._first_reason(progress, needs_clock=True)
                wants_check |= self._flagged_reason is not None or self._pace.steps_between_checks() == 1
            self._participants.raise_flag(wants_check)
            return reason, 0
        own = {
            "reason": self._flagged_reason or self._policy.is_due(progress),
            "stops": int(stop_signal),
            "next": step + self._pace.steps_between_checks(),
        }
        answers = self._participants.gather(own, f"checkpoint due at step {step}")
        self._participants.raise_flag(False)
        self._flagged_reason = None
        self.next_check = answers[0]["next"]
        self._suspended_check = self.next_check if self.next_check > step + 1 else None
        return answers[0]["reason"], max(answer["stops"] for answer in answers)

    def _first_reason(self, progress: SaveProgress, *, needs_clock: bool) -> str | None:
        reasons = (one.is_due(progress) for one in _members(self._policy) if one.needs_clock == needs_clock)
        return next((reason for reason in reasons if reason is not None), None)


def _members(policy: SavePolicy) -> tuple[SavePolicy, ...]:
    return policy.policies if isinstance(policy, SaveUnion) else (policy,)
