"""Decides which worker to evict for being slow. Pure."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterable

from tfdist_ext._src.cluster.run_records.analysis import stragglers
from tfdist_ext._src.cluster.run_records.analysis.run import Run
from tfdist_ext._src.cluster.run_records.analysis.straggler import Straggler
from tfdist_ext._src.cluster.run_records.recording.windows import Record
from tfdist_ext._src.collectives.elastic.options import EvictStragglers


def find_straggler(rule: EvictStragglers, records: Iterable[Record], *, has_spare: bool) -> Straggler | None:
    """Returns the worker that the rule evicts, if any.

    Without a spare, `n - 1` synchronous workers share the examples of `n`, so a worker is evicted only if its slowdown
    at its present share exceeds `n / (n - 1)`. The caller enforces `min_workers`.

    Args:
        rule: The thresholds.
        records: Recent records of the workers that train. They must reach back at least 1.1 windows.
        has_spare: Whether a spare would take the worker's place.

    Returns:
        The slowest worker that has been slow throughout the window and still is. Its `factor` is the slowdown of a
        whole batch, and its `phase` is the one with the largest delay.
    """
    run = Run.of(records)
    current = _current_workers(run, rule.window_seconds)
    if run.kind == "steps":
        # Synchronous workers are never idle, so the others have left.
        run = dataclasses.replace(run, windows={task: run.windows[task] for task in sorted(current)})
    found = stragglers.current_stragglers(
        run, current, slowdown=rule.slowdown, window_seconds=rule.window_seconds
    )
    if not found:
        return None
    num_workers = len(run.windows)
    if run.kind != "steps" or has_spare:
        return found[0]
    return found[0] if found[0].factor * found[0].share > num_workers / (num_workers - 1) else None


def _current_workers(run: Run, window_seconds: float) -> set[str]:
    """Returns the workers that have reported within a window, or within two of their own batches."""
    end = run.ended

    def is_current(last: Record) -> bool:
        return bool(end - last["ended"] <= max(window_seconds, 2 * (last["ended"] - last["began"])))

    return {task for task, records in run.windows.items() if is_current(records[-1])}
