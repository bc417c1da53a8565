"""Lets TensorFlow graphs call the `Scheduler` of an epoch on the first parameter server.

The graphs run the op `PyFunc` with the tokens below. Inputs are numbers and JSON text; nothing is evaluated.
"""

from __future__ import annotations

import functools
import itertools
import json
import threading
import time
from collections.abc import Callable
from typing import Any

import numpy as np

from tfdist_ext.update_policies import Batch, Leases, ResumableLedger, portable
from tfdist_ext.update_policies.scheduler import Arrival, Scheduler

# The suffix is the version of the protocol: a server of another release does not know the tokens.
ASK, BEGIN_RUN, NEXT_ORDER, END_RUN, STARTED, ARRIVED = (
    f"tfdist_ext_{name}_1" for name in ("ask", "begin_run", "next_order", "end_run", "started", "arrived")
)
# The chief regains control this often, to handle interrupts, timeouts and workers that join or leave.
_LONGEST_RUN_SECONDS = 0.25
_COMMANDS: dict[str, Callable[..., None]] = {
    "joined": Scheduler.joined,
    "lost": Scheduler.lost,
    "pause": Scheduler.pause,
    "resume": Scheduler.resume,
    "close": Scheduler.close,
}


def loads(text: bytes | str) -> Any:
    """Parses JSON, and restores the integer keys of dictionaries."""
    return json.loads(
        text, object_hook=lambda fields: {int(k) if k.isdecimal() else k: v for k, v in fields.items()}
    )


class Service:
    """The schedulers of this task, by the number of their epoch. TensorFlow's threads call the methods."""

    def __init__(self) -> None:
        self._schedulers: dict[int, Scheduler] = {}
        self._loop_numbers = itertools.count()
        self._changed = threading.Condition(threading.Lock())
        self._errors: dict[int, Exception] = {}

    def ask(self, text: bytes) -> bytes:
        """Answers the chief's request `[name, epoch, *arguments]`."""
        name, epoch, *arguments = loads(text)
        answer: Any = None
        with self._changed:
            scheduler = self._schedulers.get(epoch)
            if name == "open":
                self._schedulers[epoch] = self._new_scheduler(**arguments[0])
            elif scheduler is not None and name == "ran_out":
                answer = self._guarded(epoch, scheduler.ran_out, *arguments)
            elif scheduler is not None and name in ("snapshot", "release"):
                answer = scheduler.snapshot()
                if name == "release":
                    del self._schedulers[epoch]
                    self._errors.pop(epoch, None)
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
    ) -> Scheduler:
        ledger = ResumableLedger(portable.from_plain(policy), **options)
        for worker in live:
            ledger.joined(worker)
        ledger.take_over(accounts)
        unread = Leases(len(leases["shards"]))
        unread.load_state_dict(leases)
        ledger.begin_epoch(unread, max_steps)
        return Scheduler(ledger, unread, self._loop_numbers, timeout_seconds, time.time)

    def _guarded(self, epoch: int, method: Callable[..., Any], *arguments: Any) -> Any:
        """Calls a method for a worker. An error is raised in the servers' loop, so that the chief sees it."""
        self._changed.notify()
        try:
            return method(*arguments)
        except Exception as error:
            self._errors.setdefault(epoch, error)
            return None

    def begin_run(self, text: bytes) -> np.int64:
        """Starts the run `[epoch, num_updates, looks_ahead, commands]`, and returns its epoch."""
        epoch, num_updates, looks_ahead, commands = json.loads(text)
        with self._changed:
            scheduler = self._schedulers[epoch]
            for name, *arguments in commands:
                _COMMANDS[name](scheduler, *arguments)
            scheduler.begin_run(num_updates, looks_ahead, _LONGEST_RUN_SECONDS)
        return np.int64(epoch)

    def next_order(self, epoch: np.int64) -> tuple[np.bool_, np.ndarray, np.ndarray]:
        """Waits for the next order, at most until the end of the run.

        Returns:
            Whether more orders follow; the integers `[pushes, deleted, ticket fields, is_fresh]`, of which the first
            three are lengths, followed by these three lists; and the floats `[factor, *weights, *counted_rows]`.
        """
        with self._changed:
            scheduler = self._schedulers[int(epoch)]
            while (order := None if int(epoch) in self._errors else scheduler.next_order()) is None:
                if (error := self._errors.pop(int(epoch), None)) is not None:
                    raise error
                self._changed.wait(max(0.0, scheduler.seconds_left))
        tickets = list(itertools.chain.from_iterable(order.tickets))
        lengths = len(order.pushes), len(order.deleted), len(tickets)
        integers = [*lengths, order.is_fresh, *order.pushes, *order.deleted, *tickets]
        pushes = order.pushes.values()
        floats = [order.factor, *(push.weight for push in pushes), *(push.counted_rows for push in pushes)]
        return np.bool_(not order.is_last), np.array(integers, np.int64), np.array(floats, np.float64)

    def end_run(self, epoch: np.int64) -> bytes:
        """Returns the report of the run."""
        with self._changed:
            return json.dumps(self._schedulers[int(epoch)].end_run()).encode()

    def started(self, identity: np.ndarray, cursors: np.ndarray) -> np.bool_:
        """Registers the loop `[epoch, worker, loop]`."""
        epoch, worker, loop = identity.tolist()
        with self._changed:
            if (scheduler := self._schedulers.get(epoch)) is not None:
                self._guarded(epoch, scheduler.started, worker, loop, [Batch(*c) for c in cursors.tolist()])
        return np.True_

    def arrived(self, integers: np.ndarray, floats: np.ndarray) -> np.bool_:
        """Registers the push `[epoch, worker, push_id, rows, *measurements]` with `[weight, counted_rows]`."""
        epoch, worker, push_id, rows, *measurements = integers.tolist()
        weight, counted_rows = floats.tolist()
        with self._changed:
            if (scheduler := self._schedulers.get(epoch)) is not None:
                arrival = Arrival(rows, weight, counted_rows, measurements)
                self._guarded(epoch, scheduler.arrived, worker, push_id, arrival)
        return np.True_


@functools.cache
def register() -> dict[str, Callable[..., Any]]:
    """Lets graphs on this process's servers call a `Service`. The cache keeps the functions alive."""
    from tfdist_ext import compat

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
