"""States which differences between policies the runs support, and what limits them."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence

from tfdist_ext._src.tools.diagnostics.policies.run import PolicyRun

Runs = Mapping[str, Sequence[PolicyRun]]
Bounds = Callable[[PolicyRun], tuple[float, float]]
_MIN_SEEDS = 3


def sentences(runs: Runs, discarded: Sequence[PolicyRun], target: float | None) -> list[str]:
    """Returns the verdicts, followed by the notes."""
    return [*(_verdicts(runs, target) if len(runs) > 1 else []), *_notes(runs, discarded)]


def _verdicts(runs: Runs, target: float | None) -> list[str]:
    if any(len({run.seed for run in seeds}) < _MIN_SEEDS for seeds in runs.values()):
        return [f"No policy is ranked, because the spread is unknown. Pass at least {_MIN_SEEDS} `seeds`."]
    found = [f"Lowest final loss: {_leaders(runs, lambda run: (run.final_loss, run.final_loss))}."]
    if target is None:
        return found
    if any(run.distortion for seeds in runs.values() for run in seeds):
        return [*found, "Times are not ranked, because they are distorted."]
    return [
        *found,
        f"Least time to target: {_leaders(runs, lambda run: _crossing(run, target, 1))}.",
        f"Fewest worker-seconds to target: {_leaders(runs, lambda run: _crossing(run, target, run.num_workers))}.",
    ]


def _crossing(run: PolicyRun, target: float, scale: int) -> tuple[float, float]:
    """Returns the times between which a run reached the target. One that did not might have done so after its end."""
    before = 0.0
    for point in run.curve:
        if point.loss <= target:
            return before * scale, point.seconds * scale
        before = point.seconds
    return before * scale if math.isfinite(run.final_loss) else math.inf, math.inf


def _leaders(runs: Runs, bounds: Bounds) -> str:
    """Names the policies whose range over the seeds does not lie entirely above another one."""
    best = min(max(bounds(run)[1] for run in seeds) for seeds in runs.values())
    if best == math.inf:
        return "no policy has a result for every seed"
    leaders = [label for label, seeds in runs.items() if min(bounds(run)[0] for run in seeds) <= best]
    return leaders[0] if len(leaders) == 1 else f"undecided between {_join(leaders)}"


def _notes(runs: Runs, discarded: Sequence[PolicyRun]) -> list[str]:
    labels_by_note: dict[str, list[str]] = {}
    for label, seeds in runs.items():
        notes = [next((run.distortion for run in seeds if run.distortion), None)]
        notes.append(next((run.instability for run in seeds if run.instability), None))
        notes.extend(dict.fromkeys(map(_division_note, seeds)))
        others = [run.learning_rate for run in discarded if run.label == label and run.learning_rate]
        if others and (rate := seeds[0].learning_rate) and not min(others) < rate < max(others):
            notes.append(
                f"The best learning rate is the {'lowest' if rate < min(others) else 'highest'} one tried."
            )
        for note in filter(None, notes):
            labels_by_note.setdefault(note, []).append(label)
    found = [f"{_join(labels)}: {note}" for note, labels in labels_by_note.items()]
    every = [run for seeds in runs.values() for run in seeds]
    if len(runs) > 1 and not discarded and len({run.learning_rate for run in every}) == 1:
        found.append(
            "Learning rates were not tuned for each policy, which can reverse a ranking. Pass `learning_rates`."
        )
    if any(run.clock == "simulated" for run in every):
        found.append("Times are simulated, and exclude transfers and the server's updates.")
    return found


def _division_note(run: PolicyRun) -> str | None:
    if not run.divides_batch or run.statistics is None:
        return None
    total = run.statistics["total"]
    if total["dropped"]:
        return "The dropped pushes are duplicates of late parts. No example was skipped."
    if run.num_workers > 1 and total["applied"] == run.curve[-1].batches:
        return "The batches could not be divided, so one worker computed at a time."
    return None


def _join(labels: Sequence[str]) -> str:
    return f"{', '.join(labels[:-1])} and {labels[-1]}" if len(labels) > 1 else labels[0]
