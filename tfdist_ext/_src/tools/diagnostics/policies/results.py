"""The results of `compare_policies` and their table."""

from __future__ import annotations

import dataclasses
import math
import statistics
from collections.abc import Iterable
from typing import TYPE_CHECKING

from tfdist_ext._src.tools.diagnostics.policies import figure, summary
from tfdist_ext._src.tools.diagnostics.policies.run import PolicyRun

if TYPE_CHECKING:
    from matplotlib.figure import Figure


class _Markdown(str):
    """A string that a notebook renders, followed by `notes`."""

    notes = ""

    def __repr__(self) -> str:
        return f"{self}\n\n{self.notes}".rstrip()

    _repr_markdown_ = __repr__


@dataclasses.dataclass(frozen=True, repr=False)
class PolicyComparison:
    """The result of `compare_policies`. It prints as a table, and `dataclasses.asdict` converts it for JSON.

    Attributes:
        runs: One run per policy and seed, at the policy's best learning rate.
        discarded_runs: The runs at its other learning rates.
    """

    runs: tuple[PolicyRun, ...]
    discarded_runs: tuple[PolicyRun, ...] = ()

    def by_label(self) -> dict[str, list[PolicyRun]]:
        """Returns the runs of each policy."""
        labels = dict.fromkeys(run.label for run in self.runs)
        return {label: [run for run in self.runs if run.label == label] for label in labels}

    def table(self, target: float | None = None) -> str:
        """Returns a Markdown table. With several seeds, a cell has their median and range.

        A notebook renders it, followed by the `summary`.

        Args:
            target: Adds the time and the worker-seconds that each policy needed to reach this loss.
        """
        rows = [{"policy": str(label), **_cells(runs, target)} for label, runs in self.by_label().items()]
        names = dict.fromkeys(name for row in sorted(rows, key=len, reverse=True) for name in row)
        widths = {name: max(len(name), *(len(row.get(name, "")) for row in rows)) for name in names}
        header = [{name: name for name in widths}, {name: "-" * width for name, width in widths.items()}]
        lines = (
            " | ".join(row.get(name, "").ljust(width) for name, width in widths.items())
            for row in header + rows
        )
        table = _Markdown("\n".join(f"| {line} |" for line in lines))
        table.notes = self.summary(target)
        return table

    def summary(self, target: float | None = None) -> str:
        """Returns a Markdown list of the best policies, and of anything that makes the comparison unreliable.

        A policy wins only if its worst of at least three seeds beats the best seed of every other policy. A time to
        target counts as the whole interval between two evaluations.

        Args:
            target: Also ranks the time and the worker-seconds to this loss.
        """
        runs = {str(label): seeds for label, seeds in self.by_label().items()}
        return _Markdown(
            "\n".join(f"- {one}" for one in summary.sentences(runs, self.discarded_runs, target))
        )

    def plot(self, target: float | None = None) -> Figure:
        """Draws the loss against time and steps, the staleness, and the applied and dropped examples. Needs Matplotlib.

        Args:
            target: Adds a line at this loss.

        Returns:
            A figure, which a notebook displays and `savefig` writes.
        """
        return figure.draw(self.by_label(), target)

    def __repr__(self) -> str:
        return repr(self.table())

    def _repr_markdown_(self) -> str:
        return repr(self.table())


def _cells(runs: list[PolicyRun], target: float | None) -> dict[str, str]:
    cells = {} if runs[0].learning_rate is None else {"learning rate": f"{runs[0].learning_rate:.3g}"}
    if target is not None:
        reached = [seconds for run in runs if (seconds := run.seconds_to(target)) is not None]
        missed = "not always" if reached else "not reached"
        for name, scale in (("seconds to target", 1), ("worker-seconds to target", runs[0].num_workers)):
            cells[name] = (
                _spread((scale * one for one in reached), ".1f") if len(reached) == len(runs) else missed
            )
    cells["seconds"] = _spread((run.curve[-1].seconds for run in runs), ".1f")
    cells["updates"] = _spread((run.curve[-1].steps for run in runs), ".0f")
    cells["final loss"] = _spread((run.curve[-1].loss for run in runs), "#.4g")
    for name in (name for name in runs[0].metrics if all(name in run.metrics for run in runs)):
        cells[f"final {name}"] = _spread((run.metrics[name][-1] for run in runs), "#.3g")
    cells["largest rise"] = _spread((run.largest_rise for run in runs), ".2g")
    totals = [run.statistics["total"] for run in runs if run.statistics is not None]
    cells["staleness p50 / p95 / max"] = " / ".join(
        str(max((total[name] for total in totals), default=0)) for name in ("age_p50", "age_p95", "age_max")
    )
    cells["dropped pushes"] = _spread([total["dropped"] for total in totals] or [0], ".0f")
    return cells


def _spread(values: Iterable[float], spec: str) -> str:
    ordered = sorted(values)
    if num_diverged := sum(not math.isfinite(value) for value in ordered):
        return f"not finite in {num_diverged} of {len(ordered)}"
    low, middle, high = (format(one, spec) for one in (ordered[0], statistics.median(ordered), ordered[-1]))
    return middle if low == high else f"{middle} ({low} to {high})"
