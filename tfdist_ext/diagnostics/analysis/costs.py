"""What did a run cost? Pure."""

from __future__ import annotations

import dataclasses
import json
import pathlib
from collections.abc import Mapping

from tfdist_ext.diagnostics.analysis.run import Run, epochs_of

_HOUR = 3600.0


@dataclasses.dataclass(frozen=True)
class Cost:
    """The price of a run, in the currency of the price table.

    Attributes:
        total: For the time from the first step to the last.
        per_epoch: For an epoch, or None where none ended.
        per_million_rows: For a million rows that entered updates: what was computed and dropped is paid for as well.
    """

    total: float
    per_epoch: float | None
    per_million_rows: float


def cost_of(run: Run, prices: Mapping[str, float]) -> Cost:
    """Returns what a run cost.

    Args:
        run: The run.
        prices: Price of an hour of one task, by job: `{"worker": 0.5, "ps": 0.2}`.

    Raises:
        ValueError: A job of the run has no price.
    """
    tasks = run.about.get("tasks", {})
    missing = sorted(set(tasks) - set(prices))
    if missing:
        raise ValueError(f"The price table has no price for {', '.join(missing)}; it has {dict(prices)}.")
    hours = (run.ended - run.began) / _HOUR
    total = hours * sum(number * prices[job] for job, number in tasks.items())
    epochs = len(epochs_of(run))
    return Cost(total, total / epochs if epochs else None, total / max(run.rows, 1) * 1e6)


def read_prices(path: str | pathlib.Path) -> dict[str, float]:
    """Reads a price table: JSON of job to price of an hour of one task.

    Raises:
        ValueError: It is none.
    """
    try:
        table = json.loads(pathlib.Path(path).read_text())
        return {str(job): float(price) for job, price in table.items()}
    except (AttributeError, TypeError, ValueError) as error:
        raise ValueError(
            f'{path} is not a valid price table. Write JSON like {{"worker": 0.5, "ps": 0.2}}: the hourly price '
            "per task."
        ) from error
