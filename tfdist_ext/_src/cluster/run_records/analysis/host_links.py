"""Computes the traffic and the rate of each host's network link in synchronous training. Pure.

All workers of a host share its link, so the spans in which their messages were in flight are joined into busy periods.
Their bytes over their length fall short of the link's rate whenever a receiver is late, so the rate is an upper
quantile of many samples.
"""

from __future__ import annotations

import collections
import dataclasses
import itertools
import math
import statistics
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, NamedTuple, TypeVar

from tfdist_ext._src.cluster.run_records.analysis.run import Run
from tfdist_ext._src.cluster.run_records.recording.windows import Record

_SAMPLE_BYTES, _LEAST_TOTAL_BYTES, _QUANTILE = 10**6, 5 * 10**6, 0.9
# How much a traffic shaper is assumed to pass at once after a pause, and by what share that may distort a sample.
_BURST_BYTES, _MOST_ERROR = 256 << 10, 0.15
# A link that is busy for less of a step is mostly idle.
_BUSY_SHARE = 1 / 3

_Item = TypeVar("_Item")
Layout = tuple[tuple[str, ...], ...]
"""The workers of each host."""


@dataclasses.dataclass(frozen=True)
class HostLink:
    """What one host sends to the others. A figure that was not measured is None.

    Attributes:
        name: The host name of its first worker, which other hosts may have too; empty if unknown.
        workers: Its workers.
        bytes_per_step: The payload that they send to other hosts in a typical step.
        bytes_per_second: The rate of the payload while the link is busy.
        busy_share: The share of a step that these bytes take at this rate; without a rate, in which they are in flight.
        receivers: The positions of the hosts that get most of them.
    """

    name: str
    workers: tuple[str, ...]
    bytes_per_step: float | None = None
    bytes_per_second: float | None = None
    busy_share: float | None = None
    receivers: tuple[int, ...] = ()

    @property
    def is_busy(self) -> bool:
        """Whether its rate is known, and low enough to limit steps."""
        return self.bytes_per_second is not None and not self.is_idle

    @property
    def is_idle(self) -> bool:
        """Whether it is known to be idle for most of a step."""
        return self.busy_share is not None and self.busy_share < _BUSY_SHARE

    @property
    def usage(self) -> str:
        """Its figures as a clause, if all were measured."""
        return (
            f"sends {megabytes(self.bytes_per_step or 0)} per step at {megabits(self.bytes_per_second or 0)}, which "
            f"takes {self.busy_share:.0%} of a step"
        )

    def __str__(self) -> str:
        workers = self.workers[0] + (f" and {len(self.workers) - 1} more" if len(self.workers) > 1 else "")
        return f"{self.name or 'the host'} ({workers})"


def megabytes(num_bytes: float) -> str:
    """Formats an amount of traffic in decimal units, like the rates of links."""
    return f"{num_bytes / 1e6:,.2f} MB" if num_bytes >= 1e5 else f"{num_bytes / 1e3:.1f} kB"


def megabits(bytes_per_second: float) -> str:
    """Formats the rate of a link."""
    return f"{8e-6 * bytes_per_second:,.0f} Mbit/s"


def layouts(run: Run) -> list[Layout]:
    """Returns how the workers shared hosts, the layout with the most steps first. Elastic jobs can have several."""
    steps: collections.Counter[tuple[Layout, str]] = collections.Counter()
    for record in run.of_kind("traffic_timed"):
        steps[_layout(record), record["task"]] += record["num_steps"]
    return list(dict.fromkeys(layout for (layout, _), _ in steps.most_common()))


def host_links(run: Run) -> list[HostLink]:
    """Returns the hosts of the first layout; none if the records do not describe them."""
    if not (known := layouts(run)):
        return []
    layout, names = known[0], {process["task"]: process.get("host", "") for process in run.processes}
    links = [HostLink(names.get(workers[0], ""), workers) for workers in layout]
    received: dict[str, list[Record]] = {task: [] for workers in layout for task in workers}
    for record in run.of_kind("traffic_timed"):
        if record["sources"] is not None and _layout(record) == layout:
            received[record["task"]].append(record)
    # Without the records of one receiver, every figure would be too low.
    if len(layout) == 1 or not all(received.values()):
        return links
    typical = [_typical(records) for records in received.values()]
    step_seconds = statistics.median(one["seconds"] / one["num_steps"] for one in typical)
    host_of = {task: host for host, workers in enumerate(layout) for task in workers}
    sent = [0.0] * len(layout)
    for record in typical:
        for source, traffic in record["sources"].items():
            sent[host_of[source]] += traffic["num_bytes"] / record["num_steps"]
    spans: list[dict[int, list[Any]]] = [collections.defaultdict(list) for _ in layout]
    for record in itertools.chain(*received.values()):
        for source, traffic in record["sources"].items():
            spans[host_of[source]][host_of[record["task"]]] += traffic["spans"]
    return [_measured(*one, step_seconds) for one in zip(links, sent, spans, strict=True)]


def _layout(record: Record) -> Layout:
    return tuple(sorted(map(tuple, record["hosts"]), key=lambda workers: (len(workers[0]), workers)))


def _typical(records: Sequence[Record]) -> Record:
    """Returns the record with the median bytes per step, which validation and checkpoints do not affect."""

    def bytes_per_step(record: Record) -> float:
        return float(sum(one["num_bytes"] for one in record["sources"].values()) / record["num_steps"])

    return _quantile([(one, one["num_steps"]) for one in sorted(records, key=bytes_per_step)], 0.5)


def _measured(link: HostLink, num_bytes: float, spans: dict[int, list[Any]], step_seconds: float) -> HostLink:
    periods = list(_busy_periods(itertools.chain(*spans.values())))
    if not periods:
        return dataclasses.replace(link, bytes_per_step=num_bytes)
    # A slow receiver prolongs the periods of all traffic together, but not those of the other receivers.
    rates = map(_rate, [periods, *map(_busy_periods, spans.values())])
    rate = max(filter(None, rates), default=None)
    total = sum(one.num_bytes for one in periods)
    seconds_per_byte = 1 / rate if rate else sum(one.seconds for one in periods) / total
    return dataclasses.replace(
        link,
        bytes_per_step=num_bytes,
        bytes_per_second=rate,
        busy_share=min(1.0, num_bytes * seconds_per_byte / step_seconds),
        receivers=tuple(
            host for host, some in spans.items() if sum(s[2] for s in some) > total / len(spans) / 2
        ),
    )


class _Period(NamedTuple):
    idle_seconds_before: float
    seconds: float
    num_bytes: int


def _busy_periods(spans: Iterable[Sequence[Any]]) -> Iterator[_Period]:
    """Joins overlapping spans.

    Example:
        >>> [tuple(one) for one in _busy_periods([(5.0, 6.0, 10), (0.0, 2.0, 10), (1.0, 1.5, 10)])]
        [(inf, 2.0, 20), (3.0, 1.0, 10)]
    """
    idle, start, end, total = math.inf, -math.inf, -math.inf, 0
    for began, ended, num_bytes in sorted(map(tuple, spans)):
        if began > end:
            if total:
                yield _Period(idle, end - start, total)
            idle, start, total = began - end, began, 0
        end, total = max(end, ended), total + num_bytes
    if total:
        yield _Period(idle, end - start, total)


def _rate(periods: Iterable[_Period]) -> float | None:
    """Returns the rate of consecutive periods, or None if too few of their bytes determine it closely."""
    samples, pauses, seconds, num_bytes = [], [], 0.0, 0
    for period in periods:
        pauses.append(period.idle_seconds_before)
        seconds, num_bytes = seconds + period.seconds, num_bytes + period.num_bytes
        if num_bytes >= _SAMPLE_BYTES:
            # A shaped link saves credit while it is idle, so it may have needed up to this much longer.
            credit_seconds = sum(min(pause, seconds * _BURST_BYTES / num_bytes) for pause in pauses)
            if credit_seconds < 2 * _MOST_ERROR * seconds:
                samples.append((num_bytes / (seconds + credit_seconds / 2), num_bytes))
            pauses, seconds, num_bytes = [], 0.0, 0
    # Not by their number: a link that is never idle gives one sample.
    is_enough = sum(weight for _, weight in samples) >= _LEAST_TOTAL_BYTES
    return _quantile(sorted(samples), _QUANTILE) if is_enough else None


def _quantile(weighted: Sequence[tuple[_Item, int]], share: float) -> _Item:
    """Returns the item of a sorted list at which the weights reach a share of their sum."""
    sums = list(itertools.accumulate(weight for _, weight in weighted))
    return next(
        item for (item, _), reached in zip(weighted, sums, strict=True) if reached >= share * sums[-1]
    )
