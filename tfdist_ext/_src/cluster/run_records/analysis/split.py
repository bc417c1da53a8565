"""Breaks down the mean step time by task and phase."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping, Sequence

from tfdist_ext._src.base import plain_text
from tfdist_ext._src.cluster.run_records.analysis.run import busy_seconds
from tfdist_ext._src.cluster.run_records.recording.windows import AFTERWARDS, Record


@dataclasses.dataclass(frozen=True)
class TaskSplit:
    """The mean step, or push, of one worker.

    Attributes:
        count: Steps or pushes.
        seconds: Seconds by phase; the remainder is in "other".
        hidden_seconds: Seconds of communication that overlapped with computation.
        between_seconds: Seconds between steps, spent mostly in callbacks.
    """

    count: int
    seconds: dict[str, float]
    hidden_seconds: float
    between_seconds: float


@dataclasses.dataclass(frozen=True)
class TimeSplit:
    """The step time of each worker by phase. Printing it shows a table.

    Attributes:
        kind: "steps", or "pushes" with parameter servers.
        tasks: Worker to `TaskSplit`.
    """

    kind: str
    tasks: dict[str, TaskSplit]

    def __str__(self) -> str:
        if not self.tasks:
            return "No step was timed yet."
        phases = list(next(iter(self.tasks.values())).seconds)
        head = [
            "ms/" + ("step" if self.kind == "steps" else "push"),
            self.kind,
            *phases,
            "hidden",
            "between",
        ]
        rows = [
            [
                task, str(one.count), *(_milliseconds(one.seconds[phase]) for phase in phases),
                _milliseconds(one.hidden_seconds), _milliseconds(one.between_seconds),
            ]
            for task, one in self.tasks.items()
        ]  # fmt: skip
        return "\n".join(plain_text.table([head, *rows], "<>"))


def split_of(kind: str, windows: Mapping[str, Sequence[Record]]) -> TimeSplit:
    """Returns the mean step of each worker.

    Args:
        kind: "steps" or "pushes".
        windows: Records of that kind by task.

    Example:
        >>> window = {"began": 0.0, "ended": 1.0, "count": 10, "hidden_seconds": 0.1, "seconds": {"compute": 0.9}}
        >>> print(split_of("steps", {"worker:0": [window]}))
        ms/step   steps  compute  hidden  between
        worker:0     10    90.00   10.00    10.00
    """
    tasks = {}
    for task, records in windows.items():
        count = sum(record["count"] for record in records)
        sums = {phase: sum(r["seconds"][phase] for r in records) for phase in records[0]["seconds"]}
        on_worker = sum(seconds for phase, seconds in sums.items() if phase not in AFTERWARDS[kind])
        tasks[task] = TaskSplit(
            count=count,
            seconds={phase: seconds / count for phase, seconds in sums.items()},
            hidden_seconds=sum(r["hidden_seconds"] for r in records) / count,
            between_seconds=max(0.0, busy_seconds(records) - on_worker) / count,
        )
    return TimeSplit(kind, tasks)


def _milliseconds(seconds: float) -> str:
    return f"{1e3 * seconds:.2f}"
