"""How long did the parts of a push take, as worker and chief saw them?"""

from __future__ import annotations

import dataclasses
from typing import Any

from tfdist_ext._src.base import events


@dataclasses.dataclass
class PushTimes:
    """The times of one push, in seconds; each worker computes one after the other.

    Attributes:
        push_id: Number of the push.
        free_since: When its worker had done the push before, in Unix seconds; None for the first one.
        began: When the chief called the worker, in Unix seconds.
        ended: When the push was there, likewise.
        input: Until the batch was there.
        pull: After that until the variables were there.
        compute: After that until the push was computed.
        worker_clock: By how much the worker's clock is ahead of the chief's, and by how much that may be wrong.
    """

    push_id: int
    free_since: float | None
    began: float
    ended: float = 0.0
    input: float = 0.0
    pull: float = 0.0
    compute: float = 0.0
    worker_clock: tuple[float, float] | None = None

    def add(self, called: float, returned: float, on_worker: Any) -> None:
        """Adds the compute of one batch.

        Args:
            called: When the chief called the worker.
            returned: When it had the answer.
            on_worker: `WorkerTimes`, by the worker's clock, or None where it only read data.
        """
        self.ended = returned
        if on_worker is None:
            return
        self.input += on_worker.input
        self.pull += on_worker.pull
        self.compute += on_worker.compute
        # It began after the call and ended before the answer, whatever its clock says.
        busy = on_worker.input + on_worker.pull + on_worker.compute
        spare = max(0.0, returned - called - busy) / 2
        if self.worker_clock is None or spare < self.worker_clock[1]:
            self.worker_clock = on_worker.began - called - spare, spare

    def emit(self, task: str, outcome: str, rows: int) -> None:
        """Emits the event `push_computed`."""
        events.emit(
            "push_computed", task=task, push_id=self.push_id, outcome=outcome, rows=rows, began=self.began,
            ended=self.ended, seconds=self.seconds(), clock=self.worker_clock,
        )  # fmt: skip

    def seconds(self) -> dict[str, float]:
        """Returns the time by phase, from when the worker was free.

        What the worker did not need for itself was the way to it and back, and is called push.

        Example:
            >>> times = PushTimes(7, free_since=9.0, began=10.0, ended=14.0, input=0.5, pull=1.0, compute=2.0)
            >>> times.seconds()
            {'wait': 1.0, 'input': 0.5, 'pull': 1.0, 'compute': 2.0, 'push': 0.5}
        """
        on_worker = self.input + self.pull + self.compute
        return {
            "wait": 0.0 if self.free_since is None else max(0.0, self.began - self.free_since),
            "input": self.input,
            "pull": self.pull,
            "compute": self.compute,
            "push": max(0.0, self.ended - self.began - on_worker),
        }
