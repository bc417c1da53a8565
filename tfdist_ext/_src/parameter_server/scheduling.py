"""Lets TensorFlow graphs call the `Scheduler` of an epoch on the first parameter server.

The graphs run the op `PyFunc` with the tokens below. Inputs are numbers and JSON text; nothing is evaluated.
"""

from __future__ import annotations

import dataclasses
import functools
import itertools
import json
import threading
import time
from collections.abc import Callable
from typing import Any

import numpy as np

from tfdist_ext._src.parameter_server.update_policies import portable
from tfdist_ext._src.parameter_server.update_policies.cursors import Cursor
from tfdist_ext._src.parameter_server.update_policies.leases import Leases
from tfdist_ext._src.parameter_server.update_policies.moving import MovableLedger
from tfdist_ext._src.parameter_server.update_policies.policies import BoundedStaleness
from tfdist_ext._src.parameter_server.update_policies.scheduler import Arrival, Scheduler

# The suffix is the version of the protocol: a server of another release does not know the tokens.
ASK, BEGIN_RUN, NEXT_ORDER, END_RUN, STARTED, ARRIVED = (
    f"tfdist_ext_{name}_2" for name in ("ask", "begin_run", "next_order", "end_run", "started", "arrived")
)
STALE, FRESH, MERGE = range(3)
# The chief regains control this often, to handle interrupts, timeouts and workers that join or leave.
_LONGEST_RUN_SECONDS = 0.25
_COMMANDS: dict[str, Callable[..., None]] = {
    "joined": Scheduler.joined,
    "lost": Scheduler.lost,
    "hold_at": Scheduler.hold_at,
    "pause": Scheduler.pause,
    "resume": Scheduler.resume,
    "close": Scheduler.close,
}


def loads(text: bytes | str) -> Any:
    """Parses JSON, and restores the integer keys of dictionaries."""
    return json.loads(
        text, object_hook=lambda fields: {int(k) if k.isdecimal() else k: v for k, v in fields.items()}
    )


@dataclasses.dataclass
class _Epoch:
    """An open epoch.

    Attributes:
        error: What a worker's call raised. The servers' loop raises it again, so that the chief sees it.
        attempt: Incremented when the chief gives up a call. A run of an earlier attempt is refused.
        num_runs: How many runs have begun.
        report: The report of the last run, or None while it lasts.
    """

    scheduler: Scheduler
    error: Exception | None = None
    attempt: int = 0
    num_runs: int = 0
    report: dict[str, Any] | None = None


class Service:
    """The open epochs of this task, by number. TensorFlow's threads call the methods."""

    def __init__(self) -> None:
        self._epochs: dict[int, _Epoch] = {}
        self._loop_numbers = itertools.count()
        self._changed = threading.Condition(threading.Lock())

    def ask(self, text: bytes) -> bytes:
        """Answers the chief's request `[name, epoch, *arguments]`; with null if the epoch is not open."""
        name, number, *arguments = loads(text)
        answer: Any = None
        with self._changed:
            epoch = self._epochs.get(number)
            if name == "open":
                self._epochs[number] = _Epoch(self._new_scheduler(**arguments[0]))
            elif name == "ran_out":
                answer = self._tell(number, Scheduler.ran_out, *arguments)
            elif epoch is not None and name == "last_run":
                (epoch.attempt,) = arguments
                answer = epoch.num_runs, epoch.report
            elif epoch is not None and name in ("snapshot", "release"):
                answer = epoch.scheduler.snapshot()
                if name == "release":
                    del self._epochs[number]
        return json.dumps(answer).encode()

    def _new_scheduler(
        self,
        policy: Any,
        options: dict[str, Any],
        accounts: dict[str, Any],
        leases: dict[str, Any],
        live: list[int],
        max_steps: int | None,
        timeout_seconds: float,
        stride: int | None,
    ) -> Scheduler:
        policy = portable.from_plain(policy)
        ledger = MovableLedger(policy, **options)
        for worker in live:
            ledger.joined(worker)
        ledger.take_over(accounts)
        unread = Leases(len(leases["shards"]), **leases["options"])
        unread.take_over(leases)
        ledger.begin_epoch(unread, max_steps)
        merges = isinstance(policy, BoundedStaleness) and policy.merges
        return Scheduler(ledger, unread, self._loop_numbers, timeout_seconds, time.time, merges, stride)

    def _tell(self, number: int, method: Callable[..., Any], *arguments: Any) -> Any:
        """Calls a method of a scheduler for a worker, unless the epoch has ended."""
        if (epoch := self._epochs.get(number)) is None:
            return None
        self._changed.notify_all()
        try:
            return method(epoch.scheduler, *arguments)
        except Exception as error:
            epoch.error = epoch.error or error
            return None

    def begin_run(self, text: bytes) -> np.int64:
        """Starts the run `[epoch, attempt, num_updates, looks_ahead, commands]`, and returns its epoch."""
        number, attempt, num_updates, looks_ahead, commands = json.loads(text)
        with self._changed:
            epoch = self._epochs[number]
            if attempt != epoch.attempt:
                raise RuntimeError("The chief has abandoned this call.")
            epoch.num_runs, epoch.report = epoch.num_runs + 1, None
            for name, *arguments in commands:
                _COMMANDS[name](epoch.scheduler, *arguments)
            epoch.scheduler.begin_run(num_updates, looks_ahead, _LONGEST_RUN_SECONDS)
        return np.int64(number)

    def next_order(self, number: np.int64) -> tuple[np.bool_, np.ndarray, np.ndarray]:
        """Waits for the next order, at most until the end of the run.

        Returns:
            Whether more orders follow; the integers `[pushes, deleted, ticket fields, kind]`, of which the first
            three are lengths, followed by these three lists; and the floats `[factor, *weights, *counted_rows]`.
        """
        with self._changed:
            epoch = self._epochs[int(number)]
            while (order := None if epoch.error else epoch.scheduler.next_order()) is None:
                if (error := epoch.error) is not None:
                    epoch.error = None
                    raise error
                self._changed.wait(max(0.0, epoch.scheduler.seconds_left))
        tickets = [number for ticket in order.tickets for number in ticket.flat()]
        lengths = len(order.pushes), len(order.deleted), len(tickets)
        kind = MERGE if order.is_merge else FRESH if order.is_fresh else STALE
        integers = [*lengths, kind, *order.pushes, *order.deleted, *tickets]
        pushes = order.pushes.values()
        floats = [order.factor, *(push.weight for push in pushes), *(push.counted_rows for push in pushes)]
        return np.bool_(not order.is_last), np.array(integers, np.int64), np.array(floats, np.float64)

    def end_run(self, number: np.int64, *busy_seconds: np.float64) -> bytes:
        """Returns the report of the run, with how long each of the other servers carried out orders."""
        with self._changed:
            epoch = self._epochs[int(number)]
            epoch.report = {**epoch.scheduler.end_run(), "busy_seconds": list(map(float, busy_seconds))}
            return json.dumps(epoch.report).encode()

    def started(self, identity: np.ndarray, cursors: np.ndarray) -> np.bool_:
        """Registers the loop `[epoch, worker, loop]`."""
        number, worker, loop = identity.tolist()
        with self._changed:
            self._tell(
                number, Scheduler.started, worker, loop, [Cursor(*cursor) for cursor in cursors.tolist()]
            )
        return np.True_

    def arrived(self, integers: np.ndarray, floats: np.ndarray) -> np.bool_:
        """Registers the push `[epoch, worker, push_id, rows, *measurements]` with `[weight, counted_rows]`."""
        number, worker, push_id, rows, *measurements = integers.tolist()
        weight, counted_rows = floats.tolist()
        with self._changed:
            self._tell(
                number, Scheduler.arrived, worker, push_id, Arrival(rows, weight, counted_rows, measurements)
            )
        return np.True_


@functools.cache
def register() -> dict[str, Callable[..., Any]]:
    """Lets graphs on this process's servers call a `Service`. The cache keeps the functions alive."""
    from tfdist_ext._src.base import compat

    service = Service()
    functions: dict[str, Callable[..., Any]] = {
        ASK: service.ask,
        BEGIN_RUN: service.begin_run,
        NEXT_ORDER: service.next_order,
        END_RUN: service.end_run,
        STARTED: service.started,
        ARRIVED: service.arrived,
    }
    for token, function in functions.items():
        compat.register_python_function(token, function)
    return functions
