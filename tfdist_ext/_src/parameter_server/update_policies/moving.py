"""Moves the accounts of a running job between the chief and the first parameter server."""

from __future__ import annotations

import collections
from typing import Any

from tfdist_ext._src.parameter_server.update_policies.resuming import ResumableLedger
from tfdist_ext._src.parameter_server.update_policies.statistics import WorkerStatistics


class MovableLedger(ResumableLedger):
    """A ledger that can continue another ledger of the same job."""

    def hand_over(self) -> dict[str, Any]:
        """Returns all accounts as plain data, including those that a checkpoint omits."""
        workers = {
            index: {**vars(counts), "ages": dict(counts.ages)}
            for index, counts in self.statistics.workers.items()
        }
        return {
            **self.state_dict(),
            "statistics": workers,
            "num_pushes": self._accounts.num_pushes,
            "speeds": dict(self._state.speeds.samples),
        }

    def take_over(self, accounts: dict[str, Any]) -> None:
        """Continues from the `hand_over` of another ledger. No epoch is open."""
        self.load_state_dict({**accounts, "statistics": {}})
        self._accounts.num_pushes = accounts["num_pushes"]
        for index, samples in accounts["speeds"].items():
            self._state.speeds.forget(index)
            for seconds, rows in samples:
                self._state.speeds.note(index, seconds, rows, self._state.clock())
        for index, counts in accounts["statistics"].items():
            ages = collections.Counter(counts["ages"])
            self.statistics.workers[index] = WorkerStatistics(**{**counts, "ages": ages})
