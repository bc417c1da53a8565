"""How do many short steps become few records? Pure.

A record says what one task did in a stretch of time: the sums over its steps or pushes, and the last one of them in
full. A run with thousands of steps a second so costs no more to write down than one with ten.
"""

from __future__ import annotations

import collections
import itertools
from collections.abc import Iterator, Mapping
from typing import Any

Record = dict[str, Any]

# What happens to a push when its worker has done its part, and computes the next one.
AFTERWARDS = {"steps": (), "pushes": ("queue", "held", "apply")}

# Pushes whose update or drop nobody has told of yet; a run that tells neither must not fill the memory.
_MOST_PENDING = 10_000


def share_of(record: Record) -> float:
    """Returns a worker's share of the batches of a record, as a multiple of an even one."""
    return float(record.get("share", 1.0))


class Windows:
    """Adds up what events say of steps and pushes.

    Args:
        every_seconds: Length of a stretch; a longer step is one of its own. 0 for a record a step.

    Example:
        >>> windows = Windows(every_seconds=0.1)
        >>> steps = {"task": "worker:0", "first": 1, "began": [0.0, 0.04, 0.2], "ended": [0.04, 0.08, 0.5]}
        >>> times = {"seconds": {"compute": [0.04, 0.04, 0.3]}, "hidden_seconds": [0.0] * 3, "rows": [8] * 3}
        >>> records = windows.heard("steps_timed", steps | times)
        >>> [(record["first"], record["last"], record["rows"]) for record in records]
        [(1, 2, 16), (3, 3, 8)]
    """

    def __init__(self, every_seconds: float = 0.1):
        self._every_seconds = every_seconds
        self._open: dict[str, Record] = {}
        self._pending: collections.OrderedDict[int, Record] = collections.OrderedDict()

    def heard(self, name: str, fields: Mapping[str, Any]) -> list[Record]:
        """Takes an event.

        Args:
            name: Its name.
            fields: Its fields.

        Returns:
            The records that are finished.
        """
        if name == "steps_timed":
            return list(self._of_steps(fields))
        if name == "push_computed":
            self._pending[fields["push_id"]] = dict(fields)
            while len(self._pending) > _MOST_PENDING:
                self._pending.popitem(last=False)
            return []
        if name == "push_sent":
            self._sent(fields)
            return []
        if name == "push_completed":
            self._completed(fields)
            return []
        if name == "step_applied":
            return [record for push in fields["pushes"] for record in self._applied(push, fields)]
        if name == "push_dropped":
            return self._dropped(fields)
        return []

    def rest(self) -> list[Record]:
        """Returns what is not finished, as it is."""
        records = list(self._open.values())
        self._open.clear()
        return records

    def _of_steps(self, fields: Mapping[str, Any]) -> Iterator[Record]:
        """Yields records of steps that are told together."""
        # Imported here: the launcher does without it.
        import numpy as np

        # Short lists are summed quicker than short arrays.
        began, ended, rows, hidden = (
            np.asarray(fields[name]).tolist() for name in ("began", "ended", "rows", "hidden_seconds")
        )
        seconds = {name: np.asarray(values).tolist() for name, values in fields["seconds"].items()}
        startup = np.asarray(fields.get("startup_seconds", [0.0] * len(began))).tolist()
        shares = np.asarray(fields.get("shares", [1.0] * len(began))).tolist()
        start = 0
        while start < len(began):
            end = start + 1
            while (
                end < len(began)
                and not startup[end]
                and shares[end] == shares[start]
                and ended[end] - began[start] <= self._every_seconds
            ):
                end += 1
            sample = {name: values[end - 1] for name, values in seconds.items()}
            yield {
                "kind": "steps", "task": fields["task"], "first": fields["first"] + start,
                "last": fields["first"] + end - 1, "began": began[start], "ended": ended[end - 1],
                "count": end - start, "rows": sum(rows[start:end]),
                "seconds": {name: sum(values[start:end]) for name, values in seconds.items()},
                "hidden_seconds": sum(hidden[start:end]),
                **({"startup_seconds": startup[start]} if startup[start] else {}),
                **({"share": shares[start]} if shares[start] != 1 else {}),
                "sample": {"began": began[end - 1], "ended": ended[end - 1], "seconds": sample},
            }  # fmt: skip
            start = end

    def _sent(self, fields: Mapping[str, Any]) -> None:
        computed = self._pending.get(fields["push_id"])
        if computed is None:
            return
        if fields["hidden"]:
            computed["hidden"] = fields["seconds"]
        else:
            computed["ended"] += fields["seconds"]
            computed["seconds"] = {
                **computed["seconds"],
                "push": computed["seconds"]["push"] + fields["seconds"],
            }

    def _completed(self, fields: Mapping[str, Any]) -> None:
        """Adds the second half of a push to its first."""
        computed = self._pending.get(fields["push_id"])
        if computed is not None:
            computed["ended"] = fields["ended"]
            first = computed["seconds"]
            computed["seconds"] = {name: first[name] + more for name, more in fields["seconds"].items()}

    def _applied(self, push: Any, step: Mapping[str, Any]) -> list[Record]:
        computed = self._pending.pop(push.push_id, None)
        if computed is None:
            return []
        waited = max(0.0, step["began"] - computed["ended"])
        seconds = {
            **computed["seconds"],
            "queue": 0.0 if computed["outcome"] == "held" else waited,
            "held": waited if computed["outcome"] == "held" else 0.0,
            "apply": step["ended"] - step["began"],
        }
        return self._add(step["version"], computed, seconds, push.staleness)

    def _dropped(self, fields: Mapping[str, Any]) -> list[Record]:
        computed = self._pending.pop(fields["push_id"], None)
        record = {
            "kind": "dropped",
            "task": f"worker:{fields['worker']}",
            "reason": fields["reason"],
            "requeued": fields["requeued"],
            "rows": 0 if computed is None else computed["rows"],
            "seconds": 0.0 if computed is None else computed["ended"] - computed["began"],
        }
        return [record]

    def _add(
        self, number: int, computed: Mapping[str, Any], seconds: Mapping[str, float], age: int
    ) -> list[Record]:
        """Adds a push to what is open of its worker; returns what is finished by that."""
        task, finished = computed["task"], []
        record = self._open.get(task)
        if record is not None and computed["ended"] - record["began"] > self._every_seconds:
            finished.append(self._open.pop(task))
            record = None
        # A worker that has become idle sends no push that would finish its record.
        horizon = computed["ended"] - self._every_seconds
        stale = list(itertools.takewhile(lambda one: one["began"] < horizon, self._open.values()))
        finished += [self._open.pop(one["task"]) for one in stale]
        if record is None:
            record = self._open[task] = {
                "kind": "pushes", "task": task, "first": number, "last": number, "began": computed["began"],
                "ended": computed["ended"], "count": 0, "rows": 0, "seconds": dict.fromkeys(seconds, 0.0),
                "hidden_seconds": 0.0, "ages": {},
            }  # fmt: skip
        record["count"] += 1
        record["rows"] += computed["rows"]
        record["hidden_seconds"] += computed.get("hidden", 0.0)
        record["last"] = max(record["last"], number)
        record["ended"] = max(record["ended"], computed["ended"])
        for name, value in seconds.items():
            record["seconds"][name] += value
        record["ages"][str(age)] = record["ages"].get(str(age), 0) + 1
        record["sample"] = {"began": computed["began"], "ended": computed["ended"], "seconds": dict(seconds)}
        return finished
