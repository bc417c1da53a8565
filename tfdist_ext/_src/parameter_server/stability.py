"""Warns when the measured staleness and the optimizer's momentum are likely to make training unstable.

On a quadratic loss, a delay of `t` updates lowers the largest stable learning rate to about `(1 - momentum) / t` over
the curvature. The limits below apply to `t * momentum / (1 - momentum)`; `benchmarks.convergence` shows both sides.
"""

from __future__ import annotations

import contextlib
import numbers
import weakref
from collections.abc import Iterator, Mapping
from typing import Any

import keras
from absl import logging

from tfdist_ext._src.base import compat
from tfdist_ext._src.parameter_server.update_policies import damping as dampings
from tfdist_ext._src.sharding.optimizers.compensated import Compensated
from tfdist_ext._src.step.keras import differences
from tfdist_ext._src.step.loop.participant import Logs, Participant, Stage

# The limit and the replacement, by the name of the momentum. Normalized steps tolerate more.
_LIMITS = {"momentum": (20, "CompensatedSGD"), "beta_1": (50, "CompensatedAdam")}
_MIN_PUSHES = 32
_warned: weakref.WeakSet[keras.Model] = weakref.WeakSet()


def describe_risk(optimizer: object, ages: Mapping[int, int], damping: dampings.Damping | None) -> str | None:
    """Returns the warning for an optimizer and the number of pushes by staleness, or None."""
    if (total := sum(ages.values())) < _MIN_PUSHES:
        return None
    mean = sum(age * count for age, count in ages.items()) / total
    start = f"Training may diverge or end with a worse loss: gradients are {mean:.1f} updates stale on average, and"
    kind, fitting = type(optimizer).__name__, f"num_workers={round(mean) + 1}"
    if isinstance(optimizer, Compensated):
        if mean <= 2 * optimizer.num_workers:
            return None
        return f"{start} `{kind}` compensates for only {optimizer.num_workers - 1}. Pass `{fitting}`."
    for name, (limit, replacement) in _LIMITS.items():
        if not isinstance(value := getattr(optimizer, name, None), numbers.Real) or not value:
            continue
        damped = sum(age * count * dampings.factor(damping, age) for age, count in ages.items()) / total
        if damped * float(value) >= limit * (1 - float(value)):
            return (
                f"{start} `{kind}` has `{name}={value:g}`, which amplifies the delay. Use "
                f"`tfdist_ext.optimizers.{replacement}({fitting})`, `damping=tfdist_ext.InverseStaleness()` or "
                "`Synchronous()`; see docs/guides/staleness-and-quorum.md."
            )
    return None


def risk_of(model: keras.Model, strategy: Any) -> str | None:
    """Returns the warning for the model that a strategy trained last, or None."""
    ages = strategy.statistics.get("total", {}).get("ages", {})
    optimizers = compat.innermost_optimizers(model.optimizer)
    return next(
        filter(None, (describe_risk(one, ages, strategy.update_policy.damping) for one in optimizers)), None
    )


class StabilityWarning(Participant):
    """Logs the warning once per model. It checks after each epoch, and whenever the number of steps has doubled."""

    stage = Stage.OUTPUT

    def __init__(self, model: keras.Model, strategy: Any):
        self._model, self._strategy = model, strategy
        self._num_steps = 0

    def step_ended(self) -> None:
        """See `Participant`."""
        self._num_steps += 1
        if self._num_steps >= _MIN_PUSHES and self._num_steps.bit_count() == 1:
            self._check()

    @contextlib.contextmanager
    def ending_epoch(self, epoch: int, logs: Logs) -> Iterator[None]:
        """See `Participant`."""
        self._check()
        yield

    def _check(self) -> None:
        if not self._num_steps or self._model in _warned or differences.record_of(self._model).is_silent:
            return
        if risk := risk_of(self._model, self._strategy):
            _warned.add(self._model)
            logging.warning("%s", risk)
