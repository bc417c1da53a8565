"""How much faster are many workers than one device? Pure."""

from __future__ import annotations

import dataclasses
from typing import NamedTuple

from tfdist_ext._src.cluster.run_records.analysis.run import Run, training_seconds
from tfdist_ext._src.cluster.run_records.analysis.split import split_of


@dataclasses.dataclass(frozen=True)
class Scaling:
    """A run beside the same program on one device.

    Attributes:
        num_workers: Workers of the run.
        speed: Rows a second of the run.
        one_device_speed: Rows a second of one device.
        speed_up: The one over the other.
        efficiency: The speed-up over the number of workers: 1 where nothing is lost.
        predicted_efficiency: What the steps of the run would allow if workers waited for nobody: what they compute
            over all that they do.
        serial_fraction: Part of the work that more workers do not make faster, as the speed-up has it (Karp and Flatt,
            "Measuring Parallel Processor Performance", 1990); None for one worker.
        is_weak: Whether each worker had as many rows a step as the one device (weak scaling), or all together (strong).
    """

    num_workers: int
    speed: float
    one_device_speed: float
    speed_up: float
    efficiency: float
    predicted_efficiency: float
    serial_fraction: float | None
    is_weak: bool


def rows_per_second(run: Run) -> float:
    """Returns the examples per second of `training_seconds`."""
    busy = training_seconds(run)
    return run.rows / busy if busy else 0.0


class OneDevice(NamedTuple):
    """How fast one device is on the same program, reading the same data.

    Attributes:
        speed: Rows a second.
        rows_a_step: Rows of its batches.
    """

    speed: float
    rows_a_step: float

    @classmethod
    def of(cls, run: Run) -> OneDevice:
        """Takes it from a run of one worker."""
        return cls(rows_per_second(run), _rows_a_step(run))


def scaling_of(run: Run, one_device: OneDevice) -> Scaling | None:
    """Compares a run with one device.

    Args:
        run: The run.
        one_device: What it is compared with.

    Returns:
        None where one of them took no step.
    """
    speed, alone = rows_per_second(run), one_device.speed
    if not speed or not alone:
        return None
    workers = len(run.windows)
    speed_up = speed / alone
    return Scaling(
        num_workers=workers,
        speed=speed,
        one_device_speed=alone,
        speed_up=speed_up,
        efficiency=speed_up / workers,
        predicted_efficiency=_share_of_work(run),
        serial_fraction=None if workers == 1 else (1 / speed_up - 1 / workers) / (1 - 1 / workers),
        is_weak=_rows_a_step(run) > 1.5 * one_device.rows_a_step or run.kind == "pushes",
    )


def _rows_a_step(run: Run) -> float:
    steps = max((sum(record["count"] for record in records) for records in run.windows.values()), default=0)
    return run.rows / max(steps, 1)


def _share_of_work(run: Run) -> float:
    """Returns what part of their time workers read, compute and apply."""
    tasks = split_of(run.kind, run.windows).tasks.values()
    work = sum(
        one.count * sum(one.seconds.get(p, 0.0) for p in ("input", "compute", "apply")) for one in tasks
    )
    if run.kind == "pushes":
        work -= sum(one.count * one.seconds["apply"] for one in tasks)
    total = sum(one.count * (sum(one.seconds.values()) + one.between_seconds) for one in tasks)
    if run.kind == "pushes":
        total -= sum(one.count * sum(one.seconds[p] for p in ("queue", "held", "apply")) for one in tasks)
    return work / total if total else 0.0
