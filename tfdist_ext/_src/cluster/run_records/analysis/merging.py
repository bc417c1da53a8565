"""Merges the records of elastic workers, none of which need have seen the whole run. Pure."""

from __future__ import annotations

import collections
from collections.abc import Callable, Hashable, Iterable, Mapping, Sequence

from tfdist_ext._src.cluster.run_records.recording.windows import Record


def occurrences(records: Iterable[Record], key: Callable[[Record], Hashable], by: str) -> list[list[Record]]:
    """Groups the reports that several workers made of the same event.

    A key may recur, as after a restart; a worker's second report of it begins a new occurrence.

    Args:
        records: The reports, in chronological order.
        key: Identifies an event.
        by: The field that names the reporting worker.
    """
    found: list[list[Record]] = []
    latest: dict[Hashable, list[Record]] = {}
    for record in records:
        reports = latest.get(key(record))
        if reports is None or any(report[by] == record[by] for report in reports):
            reports = latest[key(record)] = []
            found.append(reports)
        reports.append(record)
    return found


def each_step_once(windows: Mapping[str, Sequence[Record]]) -> list[Record]:
    """Returns timing records that cover every recorded step of one `fit` call once.

    It follows one worker for as long as that has records, because a record must be prorated to switch within it.
    """
    by_last = collections.deque(
        sorted((one for some in windows.values() for one in some), key=lambda r: r["last"])
    )
    by_start = {(one["task"], one["first"]): one for one in by_last}
    chosen: list[Record] = []
    while by_last:
        step = chosen[-1]["last"] + 1 if chosen else min(one["first"] for one in by_last)
        record = by_start.get((chosen[-1]["task"], step)) if chosen else None
        if record is None:
            record = min(by_last, key=lambda one: (one["first"] != step, one["first"]))
        chosen.append(_from_step(record, step))
        while by_last and by_last[0]["last"] <= record["last"]:
            by_last.popleft()
    return chosen


def _from_step(record: Record, step: int) -> Record:
    if record["first"] >= step:
        return record
    share = (record["last"] - step + 1) / record["count"]
    began = record["ended"] - share * (record["ended"] - record["began"])
    return {**record, "began": began, "rows": round(share * record["rows"]), "startup_seconds": 0.0}
