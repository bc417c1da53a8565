"""Saves what callbacks have reported to Optuna trials.

Restored epochs run no callbacks. Without their reports, a pruner would stop other trials than in an uninterrupted run.
"""

from __future__ import annotations

import inspect
import sys
from collections.abc import Iterable, Sequence
from typing import Any

from tfdist_ext._src.checkpoint.state import python_objects
from tfdist_ext._src.step.loop.callbacks import nested

Reports = list[tuple[int, float]]


def saved(callbacks: Iterable[object]) -> list[Reports]:
    """Returns the steps and values of each trial that the callbacks use."""
    return [list(_values(trial).items()) for trial in _trials(callbacks)]


def restore(callbacks: Iterable[object], reports: Sequence[Reports]) -> None:
    """Reports the saved values that the trials lack."""
    for trial, values in zip(_trials(callbacks), reports, strict=False):
        known = _values(trial)
        for step, value in values:
            if step not in known:
                trial.report(value, step)
                trial.should_prune()  # Successive halving and Hyperband record a trial's rungs only when asked.


def _trials(callbacks: Iterable[object]) -> list[Any]:
    if (optuna := sys.modules.get("optuna")) is None:
        return []
    values: list[Any] = []
    for callback in nested(callbacks):
        held = list(vars(callback).values())
        functions = [*python_objects.own_methods(type(callback)), *filter(inspect.isfunction, held)]
        values += [*held, *(value for _, value in python_objects.used_by(functions))]
    return list({id(value): value for value in values if isinstance(value, optuna.Trial)}.values())


def _values(trial: Any) -> dict[int, float]:
    (frozen,) = (one for one in trial.study.get_trials(deepcopy=False) if one.number == trial.number)
    return dict(frozen.intermediate_values)
