"""What did a run cost? Pure."""

from __future__ import annotations

import contextlib
import dataclasses
import json
import math
import pathlib
from collections.abc import Mapping

from tfdist_ext._src.base import json_input
from tfdist_ext._src.cluster.run_records.analysis.run import Run, epochs_of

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
        given = json_input.shortened(str(dict(prices)), 200)
        raise ValueError(f"The price table has no price for {', '.join(missing)}; it has {given}.")
    hours = (run.ended - run.began) / _HOUR
    total = hours * sum(number * prices[job] for job, number in tasks.items())
    epochs = len(epochs_of(run))
    return Cost(total, total / epochs if epochs else None, total / max(run.rows, 1) * 1e6)


def read_prices(path: str | pathlib.Path) -> dict[str, float]:
    """Reads a price table: JSON of job to price of an hour of one task.

    Raises:
        OSError: The file cannot be read.
        ValueError: The table is invalid; the message names the line or the key.
    """
    try:
        duplicates: list[str] = []
        table = json_input.parse(json_input.read_text(path), duplicates.append)
        if not isinstance(table, dict):
            raise ValueError("is not a JSON object")
        if duplicates:
            raise ValueError(f"has the key {_shown(duplicates[0])} twice")
        return {job: _price(job, value) for job, value in table.items()}
    except ValueError as error:
        raise ValueError(
            f'{path} is not a valid price table: it {error}. Write JSON like {{"worker": 0.5, "ps": 0.2}}: the '
            "hourly price per task."
        ) from None


def _price(job: str, value: object) -> float:
    if isinstance(value, (int, float, str)) and not isinstance(value, bool):
        with contextlib.suppress(ValueError, OverflowError):
            if 0 <= float(value) < math.inf:
                return float(value)
    hint = " (use a decimal point, not a comma)" if isinstance(value, str) and "," in value else ""
    raise ValueError(
        f"has {_shown(value)} for {_shown(job)}, which is not a finite, non-negative number{hint}"
    )


def _shown(value: object) -> str:
    return json_input.shortened(json.dumps(value))
