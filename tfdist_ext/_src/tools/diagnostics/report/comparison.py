"""What differs between two runs? Pure."""

from __future__ import annotations

import statistics
from collections.abc import Mapping, Sequence
from typing import Any

from tfdist_ext._src.base import plain_text


def as_text(names: Sequence[str], summaries: Sequence[Mapping[str, Any]]) -> str:
    """Returns two runs side by side.

    Args:
        names: What to call them.
        summaries: Their summaries, as `summary_of` returns them.

    Returns:
        A table: each line with the second run over the first one, where both are numbers above 0.
    """
    lines: dict[str, list[float]] = {}
    for index, summary in enumerate(summaries):
        for name, value in _numbers(summary).items():
            lines.setdefault(name, [0.0, 0.0])[index] = value
    rows = [["", *names, "B / A"]]
    for name, (one, other) in lines.items():
        ratio = f"{other / one:.2f}" if one > 0 and other > 0 else ""
        rows.append([name, f"{one:,.4g}", f"{other:,.4g}", ratio])
    return "".join(f"{line}\n" for line in plain_text.table(rows, "<>"))


def _numbers(summary: Mapping[str, Any]) -> dict[str, float]:
    """Returns what can be compared: speed, and the mean step over all workers."""
    split = summary["split"].values()
    workers = max(1, len(summary["split"]))
    numbers = {
        "workers": float(workers),
        "examples/s": summary["rows_per_second"],
        "examples/s per worker": summary["rows_per_second"] / workers,
        "updates": float(summary["updates"]),
        "seconds": summary["seconds"],
    }
    phases = {phase for one in split for phase in one["seconds"]}
    for phase in sorted(phases):
        seconds = [one["seconds"].get(phase, 0.0) for one in split]
        numbers[f"{phase} (ms)"] = 1e3 * statistics.mean(seconds)
    numbers["dropped pushes"] = float(sum(one["pushes"] for one in summary["dropped"]))
    for name, value in (summary["epochs"][-1]["logs"] if summary["epochs"] else {}).items():
        numbers[f"final {name}"] = value
    return numbers
