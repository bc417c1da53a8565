"""Trains one model with the ledger on the first parameter server.

The chief makes one call per execution. Besides, it starts the workers' loops and reports which workers are available.
"""

from __future__ import annotations

import contextlib
import functools
import math
import time
from collections.abc import Callable, Iterator
from typing import Any

import tensorflow as tf

from tfdist_ext._src.base import compat, errors
from tfdist_ext._src.parameter_server.data.worker_iterator import WorkerIterator
from tfdist_ext._src.parameter_server.engine.crew import Crew
from tfdist_ext._src.parameter_server.engine.dispatcher import POLL_SECONDS, Dispatcher
from tfdist_ext._src.parameter_server.engine.evictor import Evictor
from tfdist_ext._src.parameter_server.engine.interrupts import interrupts_afterwards
from tfdist_ext._src.parameter_server.engine.leases_of_pass import leases_of
from tfdist_ext._src.parameter_server.engine.load import Load
from tfdist_ext._src.parameter_server.engine.push import TrainingCounts, TransferredBytes
from tfdist_ext._src.parameter_server.executions import remote_scheduler
from tfdist_ext._src.parameter_server.executions.loop_job import LoopJob
from tfdist_ext._src.parameter_server.executions.loops import Loops
from tfdist_ext._src.parameter_server.executions.record import Publisher
from tfdist_ext._src.parameter_server.program.layout import FIRST_PS
from tfdist_ext._src.parameter_server.update_policies import portable
from tfdist_ext._src.parameter_server.update_policies.moving import MovableLedger
from tfdist_ext._src.parameter_server.update_policies.rule import Policy

Logs = Callable[[], Any]
# How often a server that answers is asked for the result of a broken call.
_MOST_TRIES = 20


class ExecutionDriver(Dispatcher):
    """The counterpart of `Driver` that is not in the data path. One thread calls the methods that train.

    Args:
        strategy: The `ParameterServerStrategy`.
        loops: The traced functions.
        policy: A portable policy.
        options: The keyword arguments of its ledger.
        evictor: Evicts slow workers, or None.

    Attributes:
        ledger: A copy of the accounts, which is current while `lock` is held.
    """

    def __init__(
        self, strategy: Any, loops: Loops, policy: Policy, options: dict[str, Any], evictor: Evictor | None
    ):
        threads, active = strategy.worker_threads, strategy.active_workers
        super().__init__(threads, strategy.worker_timeout_seconds, strategy.patience_seconds, active)
        self._loops, self._policy, self._options = loops, policy, options
        self._warm_start_steps = strategy.warm_start_steps
        self.ledger = MovableLedger(policy, **options)
        self.lock = self._remote = remote_scheduler.RemoteScheduler(self.ledger)
        self.counts = TrainingCounts(self.ledger, self.lock, TransferredBytes(len(threads.workers)))
        self._version = self.ledger.version
        self._crew = Crew(
            threads, self._join, self._lose, lambda: self._version, self._warm_start_steps, active, evictor
        )
        self._live: set[int] = set()
        self._commands: list[list[Any]] = []
        # The loop that each worker is meant to run.
        self._current: dict[int, int] = {}
        self._is_running = False
        self._data: Any = None
        self._report: dict[str, Any] = {}
        self._publisher = Publisher(self.counts.transferred)
        self._load = Load(threads.specification)
        self._num_updates = 0
        self._logs: Logs | None = None

    def use_program(self, loops: Loops) -> None:
        """Continues with batches of another type. No epoch is open."""
        self._loops = loops

    @property
    def logs_are_named(self) -> bool:
        """Whether the logs of an update are a dictionary."""
        return bool(self._loops.program.logs.is_named)

    def begin(self, data: WorkerIterator, max_steps: int | None) -> None:
        """Opens an epoch on a pass, which ends after `max_steps` updates or with the data."""
        self.leave()
        self._take_over()
        is_divided = self._loops.program.divides_batch
        data.dataset.selection(is_divided)
        with self._changed:
            self._error, self._data, self._is_suspended = None, data, False
            self._version = self.ledger.version
            self._crew.begin_epoch()
            for name, index in self._commands:
                if name == "joined":
                    self.ledger.statistics.of(index).num_joined += 1
            self._commands, live = [], sorted(self._live)
        self._report, self._publisher = {}, Publisher(self.counts.transferred)
        try:
            with interrupts_afterwards(), self._naming_lost_servers():
                self._remote.open(
                    leases_of(data), policy=portable.to_plain(self._policy), options=self._options, live=live,
                    max_steps=max_steps, timeout_seconds=self._timeout_seconds, stride=data.dataset.stride(is_divided),
                )  # fmt: skip
                data.lock, self._is_open = self._remote, True
        finally:
            if not self._is_open:
                self._crew.end_epoch()

    def is_open_on(self, data: WorkerIterator) -> bool:
        """Returns whether an epoch on this pass is open."""
        return self._is_open and self._data is data

    def has_next(self, data: WorkerIterator) -> bool:
        """Returns whether the epoch has another update. Waits for it only if the length of the data is unknown."""
        if not self.is_open_on(data):
            return data.max_steps != 0 and leases_of(data).has_unread
        if data.dataset.cardinality == tf.data.UNKNOWN_CARDINALITY:
            self._run_until(
                lambda: bool(self._report.get("is_ready")), lambda: self._run(0, looks_ahead=True)
            )
        return not self._report.get("is_finished")

    def execute(self, num_updates: int) -> Logs | None:
        """Applies updates, fewer at the end of the epoch. Returns a function that fetches the last logs, or None.

        Raises:
            ParameterServerLostError: A server died, or the connection to it broke.
            WorkersLostError: No update could be applied in time.
        """
        first = self._num_updates
        target = first + num_updates
        if self._data.waits_for_callbacks:
            with self._changed:
                self._commands.append(["hold_at", self._version + num_updates])

        def run() -> None:
            count = target - self._num_updates
            # The other workers join between two runs.
            alone = self._warm_start_steps - self._version
            self._run(min(count, alone) if alone > 0 else count)

        while self._num_updates < target and not self._report.get("is_finished"):
            before = self._num_updates
            self._run_until(lambda before=before: self._num_updates > before, run)
        # The logs are those of an earlier update, or empty, if a broken connection has lost the last ones.
        return None if self._num_updates == first else self._logs or dict

    def _run_until(self, is_done: Callable[..., bool], run: Callable[[], None]) -> None:
        self._resume()

        def has_ended() -> bool:
            if isinstance(self._error, errors.ParameterServerLostError):
                self._error.step = self._version
            if self._error is not None:
                raise self._error
            return is_done() or bool(self._report.get("is_finished"))

        reason = lambda: self._report["waiting_for"]  # noqa: E731
        self._wait_until(has_ended, "No step could be applied", reason, self._version, run)

    def _run(self, num_updates: int, looks_ahead: bool = False) -> None:
        with interrupts_afterwards():
            with self._changed:
                commands, self._commands, self._is_running = self._commands, [], True
                self._changed.notify_all()
            try:
                with self._naming_lost_servers():
                    report, logs = self._call(num_updates, looks_ahead, commands)
            finally:
                with self._changed:
                    self._is_running = False
            paused, self._report = report["began"] - self._report.get("ended", report["began"]), report
            applied = self._publisher.publish(report["record"], report["clock_offset"])
            busy = [report["ended"] - report["began"] - report["idle_seconds"], *report["busy_seconds"]]
            self._load.add(applied, max(busy), paused)
            if applied and logs is not None:
                self._logs = functools.partial(self._loops.program.logs.read, logs)
            with self._changed:
                self._num_updates, self._version = self._num_updates + applied, self._version + applied
                self._follow(report)

    def _call(self, *request: Any) -> tuple[dict[str, Any], list[tf.Tensor] | None]:
        """Returns the report and logs of a run. After a broken connection, it fetches the report without the logs."""
        servers, tries = self._threads.servers, 0
        try:
            return self._remote.run(self._loops.run, *request)
        except tf.errors.OpError as error:
            while compat.is_unreachable(error) and tries < _MOST_TRIES and servers.behind(error) is None:
                with contextlib.suppress(tf.errors.UnavailableError, tf.errors.AbortedError):
                    has_begun, report = self._remote.recover()
                    if report is not None:
                        return report, None
                    if not has_begun:
                        return self._remote.run(self._loops.run, *request)
                # A server that cannot be reached at all is waited for until `behind` gives it up.
                tries += servers.are_reached()
                time.sleep(POLL_SECONDS)
            raise

    def _follow(self, report: dict[str, Any]) -> None:
        if report["too_few"] is not None:
            self._error = self._error or self._too_few_workers(report["too_few"], self._version)
        for worker, loop, source, batch in report["wanted"]:
            self._current[worker] = loop
            start = source, batch, self._loops.program.divides_batch
            job = LoopJob(self, self._loops.work, self._data, self._remote.epoch, loop, start)
            self._threads.submit(worker, job)
        for worker in report["overdue"]:
            self._threads.members.time_call_from(worker, -math.inf)
        self._crew.applied()
        if self._is_open and not self._is_suspended:
            self._crew.evict_straggler()

    @contextlib.contextmanager
    def _naming_lost_servers(self) -> Iterator[None]:
        try:
            yield
        except tf.errors.OpError as error:
            servers = self._threads.servers
            lost = servers.behind(error) or (
                servers.interrupted(error) if compat.is_unreachable(error) else None
            )
            if lost is None:
                raise
            self._remote.abandon()
            lost.step, self._error = self._version, lost
            raise lost from error

    def suspend(self) -> None:
        """See `worker.Owner`. The loops end, and their pushes in flight are kept."""
        if self._is_open and not self._is_suspended:
            super().suspend()
            self._stop_loops("pause")

    def _restart(self) -> None:
        self._commands.append(["resume"])
        self._crew.catch_up()

    def _stop_loops(self, *command: Any) -> None:
        with self._changed:
            self._commands.append(list(command))
            for worker in list(self._current):
                self._time_loop(worker)
        self._run(0)

    def close(self, data: WorkerIterator | None = None) -> None:
        """Ends the epoch, if it is on `data` or that is None. Unapplied pushes are dropped and counted."""
        if data is None or data is self._data:
            self._end(reads_again=False)

    def leave(self) -> None:
        """Ends the epoch so that a later one can continue its pass."""
        self._end(reads_again=True)

    def _end(self, reads_again: bool) -> None:
        if not self._is_open:
            return
        self._is_open = False
        try:
            if not isinstance(self._error, errors.ParameterServerLostError):
                with interrupts_afterwards(), self._naming_lost_servers():
                    self._stop_loops("close", reads_again)
                    self._remote.release()
                    with compat.own_executor(), tf.device(FIRST_PS):
                        self._loops.clear()
                if reads_again:
                    self._data.max_steps = self._report["steps_left"]
        finally:
            self._remote.abandon()
            with self._changed:
                for worker in list(self._current):
                    self._time_loop(worker)
                self._commands = [command for command in self._commands if command[0] in ("joined", "lost")]
            self._crew.end_epoch()
            self._load.end_epoch()
            self._threads.let_go(self)

    # --- called under the lock ---------------------------------------------------------------------------------------
    def _join(self, index: int) -> None:
        self._live.add(index)
        self._commands.append(["joined", index])

    def _lose(self, index: int) -> None:
        self._live.discard(index)
        self._commands.append(["lost", index])
        self._time_loop(index)

    def _time_loop(self, worker: int) -> None:
        """Gives a loop that is being stopped the usual timeout of a call."""
        if self._current.pop(worker, None) is not None:
            self._threads.members.time_call_from(worker, time.monotonic())
            self._changed.notify_all()

    # --- from the workers' threads -----------------------------------------------------------------------------------
    @contextlib.contextmanager
    def launching(self, worker: int, loop: int) -> Iterator[bool]:
        """See `loop_job.Receiver`.

        It waits for the next run, so that a callback never finds the loop on the executor of the worker's thread; see
        `compat.detached_executor`. The scheduler times each push, so the call has no timeout until the loop is stopped.
        """
        with self._changed:
            if self._current.get(worker) == loop:
                self._threads.members.time_call_from(worker, math.inf)
            self._changed.wait_for(lambda: self._is_running or self._current.get(worker) != loop)
            yield self._current.get(worker) == loop

    def ran_out(self, epoch: int, worker: int, loop: int) -> list[list[int]] | None:
        """See `loop_job.Receiver`."""
        return remote_scheduler.ask("ran_out", epoch, worker, loop)

    def push_failed(self, index: int, epoch: int, error: Exception) -> None:
        """See `loop_job.Receiver`."""
        with self._changed:
            if epoch == self._remote.epoch:
                self._error = self._error or error
            self._crew.worker_lost(index)

    def worker_lost(self, index: int) -> None:
        """See `worker.Owner`."""
        with self._changed:
            self._crew.worker_lost(index)

    def worker_joined(self, index: int) -> None:
        """See `worker.Owner`."""
        with self._changed:
            self._crew.worker_joined(index)
