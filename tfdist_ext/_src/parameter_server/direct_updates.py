"""Rejects a scheduled step that applies its own gradients, unless that trains as the strategy's arguments say."""

from __future__ import annotations

from typing import Any

from tfdist_ext._src.parameter_server import policy_choice
from tfdist_ext._src.parameter_server.update_policies.policies import Asynchronous, BoundedStaleness


def check(strategy: Any, reason: str, is_dispatched_by_policy: bool) -> None:
    """Raises a `ValueError` if the step would bypass the update policy or another option of the updates.

    Args:
        strategy: The `ParameterServerStrategy`.
        reason: Why the step updates variables itself, with the remedy.
        is_dispatched_by_policy: Whether the policy still decides when a step begins.
    """
    policy = policy_choice.of_custom_loops(strategy.named_policy)
    allowed = [Asynchronous(), *[BoundedStaleness(0)] * is_dispatched_by_policy]
    options = {
        str(policy): policy not in allowed,
        "`fetch_every_steps`": strategy.fetch_every_steps > 1,
        "`push_every_steps`": strategy.push_every_steps > 1,
        "`delay_compensation`": strategy.delay_compensation is not None,
        "`transfer_dtype`": strategy.transfer_dtype is not None,
    }
    if bypassed := [name for name, is_bypassed in options.items() if is_bypassed]:
        raise ValueError(
            f"The scheduled step cannot follow {bypassed[0]}, because it would update the variables itself. {reason} "
            "Or pass `update_policy=tfdist_ext.Asynchronous()`, without options that change the updates."
        )
