"""Dispatches batches to workers and applies their pushes on the parameter servers.

Workers' threads compute pushes and report them; the thread that calls `next_step` applies them. What is computed,
admitted, dropped and applied is decided by the ledger alone, which is asked under one lock.
"""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import time
from collections.abc import Callable, Iterable
from typing import Any

import tensorflow as tf

from tfdist_ext._src.base import compat, errors, events
from tfdist_ext._src.parameter_server.engine.active_workers import ActiveWorkers
from tfdist_ext._src.parameter_server.engine.crew import Crew
from tfdist_ext._src.parameter_server.engine.dispatcher import POLL_SECONDS, Dispatcher
from tfdist_ext._src.parameter_server.engine.evictor import Evictor
from tfdist_ext._src.parameter_server.engine.first_calls import ON_FIRST_PS
from tfdist_ext._src.parameter_server.engine.half_push import tell_each_other
from tfdist_ext._src.parameter_server.engine.interrupts import interrupts_afterwards
from tfdist_ext._src.parameter_server.engine.leases_of_pass import leases_of
from tfdist_ext._src.parameter_server.engine.load import Load
from tfdist_ext._src.parameter_server.engine.push import (
    ComputedPush,
    TrainingCounts,
    TransferredBytes,
    send_all,
)
from tfdist_ext._src.parameter_server.engine.push_job import PushJob
from tfdist_ext._src.parameter_server.engine.worker import Worker
from tfdist_ext._src.parameter_server.engine.worker_threads import WorkerThreads
from tfdist_ext._src.parameter_server.program.layout import FIRST_PS
from tfdist_ext._src.parameter_server.update_policies.exceptions import TooFewWorkers
from tfdist_ext._src.parameter_server.update_policies.records import Apply, Batch, Dispatch
from tfdist_ext._src.parameter_server.update_policies.resuming import ResumableLedger

# A ps that answers, but cannot be asked, is asked so often.
_MOST_TRIES = 20


class Driver(Dispatcher):
    """Trains one model: dispatches, applies, and keeps going when workers die.

    Args:
        threads: The workers' threads.
        program: `TrainProgram` of the model.
        make_ledger: Function of the version that makes a `ResumableLedger`.
        version: Updates that were applied to the model before.
        timeout_seconds: A push that is not back in this time is computed by another worker.
        patience_seconds: Longest time without a step.
        merges: Whether pushes of one base version are applied as one.
        warm_start_steps: Number of initial updates that a single worker computes.
        active: The selection of an elastic job, or None to use all workers.
        evictor: Evicts slow workers from that selection, or None.
    """

    def __init__(
        self,
        threads: WorkerThreads,
        program,
        make_ledger,
        version: int,
        timeout_seconds,
        patience_seconds,
        merges: bool = False,
        warm_start_steps: int = 0,
        active: ActiveWorkers | None = None,
        evictor: Evictor | None = None,
    ):
        super().__init__(threads, timeout_seconds, patience_seconds, active)
        self._program = program
        self.ledger: ResumableLedger = make_ledger(version)
        self._merges = merges
        self._load = Load(threads.specification)
        self._crew = Crew(
            threads,
            self.ledger.joined,
            self._lose,
            lambda: self.ledger.version,
            warm_start_steps,
            active,
            evictor,
        )
        # Held by whoever asks or tells the ledger: the thread that trains, the workers', and who saves.
        self.lock = self._changed
        self._pushes: dict[int, ComputedPush] = {}
        self._ready: Apply | None = None
        self._attempted: Apply | None = None
        self._epoch = 0
        self._arguments: list = []
        self._data: Any = None
        self._to_release: set[int] = set()
        # Workers that finish their pushes before they leave, and get no further ones.
        self._leaving: set[int] = set()
        self._num_drops_seen = 0
        self._bytes = TransferredBytes(len(threads.workers))
        self.counts = TrainingCounts(self.ledger, self.lock, self._bytes)
        self._executor = compat.synchronous_executor()
        self._last_read: Any = None
        with tf.device(FIRST_PS):
            self._no_factor = tf.constant(1.0)

    # --- for the caller's thread ---------------------------------------------------------------------------------
    def begin(self, data, max_steps: int | None) -> None:
        """Opens an epoch on a pass over the data.

        Args:
            data: `WorkerIterator`.
            max_steps: Updates after which the epoch ends, or None for the end of the data.
        """
        # A pass that is open was left for this one in its midst: its batches are read again.
        self.leave()
        self._take_over()
        self._is_suspended = False
        leases, data.lock = leases_of(data), self._changed
        self._program.trace(data.feed is not None)
        if data.feed is None:
            data.dataset.selection(self._program.divides_batch)
        with self._changed:
            self._error = None
            self._data = data
            self._epoch += 1
            self._to_release.clear()
            self._last_read = None
            self._crew.begin_epoch()
            self.ledger.begin_epoch(leases, max_steps)
            self._is_open = True
            self._dispatch()

    def _restart(self) -> None:
        self._crew.catch_up()
        self._dispatch()

    def is_open_on(self, data) -> bool:
        """Returns True while an epoch on this pass over the data is open."""
        return self._is_open and self._data is data

    def use_program(self, program, arguments=()) -> None:
        """Goes on with batches of another type, or other arguments of the step; nothing is on its way."""
        self._program, self._arguments = program, list(arguments)

    @property
    def logs_are_named(self) -> bool:
        """Whether the logs of a step that was applied are a dictionary."""
        return self._program.logs.is_named

    def has_next(self, data) -> bool:
        """Waits until another step can be applied, or none will be in this pass over the data."""
        if not self.is_open_on(data):
            # The same model was trained on something else in the meantime: whoever asks for the step begins again.
            return data.max_steps != 0 and leases_of(data).has_unread
        self._resume()
        with self._changed:
            return self._wait_for_step() is not None

    def allow(self, num_steps: int) -> None:
        """Raises the number of steps after which the open epoch ends."""
        self._resume()
        with self._changed:
            self.ledger.allow_steps(num_steps)
            self._dispatch()

    def is_ready(self) -> bool:
        """Returns True when a step can be applied at once."""
        self._resume()
        with self._changed:
            if self._error is None and self._ready is None:
                self._ready = self.ledger.next_apply()
            return self._error is not None or self._ready is not None

    def next_step(self):
        """Applies the next step; returns its logs, or None when the epoch is over. Raises as `next_outputs` does."""
        read = self.next_outputs()
        return None if read is None else read()

    def execute(self, num_updates: int) -> Callable[[], Any] | None:
        """Applies updates, fewer at the end of the epoch. Returns the last result of `next_outputs`, or None."""
        read = None
        if self._data.waits_for_callbacks:
            with self._changed:
                self.ledger.hold_at(self.ledger.version + num_updates)
                self._dispatch()
        for _ in range(num_updates):
            if (following := self.next_outputs()) is None:
                break
            read = following
            self._load.add(1)
        return read

    def next_outputs(self):
        """Applies the next step.

        Returns:
            A function that fetches its logs, or None when the epoch is over.

        Raises:
            ParameterServerLostError: A ps died.
            WorkersLostError: No worker is left, and none came back in time.
        """
        self._resume()
        self._evict_straggler()
        while True:
            with self._changed:
                apply = self._wait_for_step()
            if apply is None:
                return None
            self._attempted = apply
            try:
                with compat.executing_on(self._executor):
                    lost = self._send_all(apply)
                    if not lost:
                        return self._run(apply)
            except BaseException as error:
                self._executor.clear_error()
                to_raise = self._await_servers(error)
                was_applied = self._settle(apply)
                if to_raise is error:
                    raise
                if to_raise is not None:
                    raise to_raise from error
                with self._changed:
                    self._dispatch()
                if was_applied and self._last_read is not None:
                    return self._last_read
                continue
            with self._changed:
                self._ready = None
                self.ledger.apply_failed(apply, lost)
                self._forget(lost)
                self._dispatch()

    def _evict_straggler(self) -> None:
        with self._changed:
            if self._is_open and self._crew.evict_straggler():
                self._dispatch()

    def _await_servers(self, error: BaseException) -> BaseException | None:
        """Waits, where a call did not come through, until the only ps says how many steps it has applied.

        Returns:
            What to raise; None to go on. With several ps nobody could tell what each has applied.
        """
        if not compat.is_unreachable(error) or self._threads.servers.number > 1:
            return error
        tries = 0
        while tries < _MOST_TRIES:
            try:
                with compat.executing_on(self._executor):
                    self._program.was_applied_on_servers()
                return None
            except tf.errors.OpError as again:
                self._executor.clear_error()
                lost_ps = self._threads.servers.behind(again)
                if lost_ps is not None:
                    lost_ps.step = self.ledger.version
                    return lost_ps
                # One that cannot be reached at all is waited for until `behind` gives it up.
                tries += self._threads.servers.are_reached()
                time.sleep(POLL_SECONDS)
        return error

    def _settle(self, apply: Apply) -> bool:
        """Finds out what became of a step whose call failed or was interrupted; writes it down, and returns it."""
        with interrupts_afterwards(), self._changed:
            if self._ready is not apply:
                return False
            try:
                was_applied = self._attempted is apply and self._program.was_applied_on_servers()
            except tf.errors.OpError:
                was_applied = False  # The ps are gone, and the variables with them.
            if was_applied:
                self._note_applied(apply)
            else:
                self._ready = None
                self.ledger.apply_failed(apply, [])
            return was_applied

    def close(self, data=None) -> None:
        """Ends the epoch: what is not applied by now is dropped and counted.

        With `data` only if that pass is open: Python may end the loop over a pass that was left when another has begun.
        """
        if data is None or data is self._data:
            self._end()

    def leave(self) -> None:
        """Ends the epoch so that a later one can continue its pass."""
        self._end(reads_again=True)

    def _end(self, reads_again: bool = False) -> None:
        with self._changed:
            if not self._is_open:
                return
            self._is_open = False
            self._crew.end_epoch()
            self._load.end_epoch()
            if self._ready is not None:
                self._settle(self._ready)
            if reads_again:
                self._data.max_steps = self.ledger.steps_left
            self.ledger.close_epoch(reads_again)
            self._pushes.clear()
            self._announce_drops()
        self._threads.let_go(self)

    def _wait_for_step(self) -> Apply | None:
        self._wait_until(
            self._has_step_or_ended, "No step could be applied", self.ledger.waiting_for, self.ledger.version
        )
        return self._ready

    def _pause(self) -> None:
        if not self._changed.wait(min(POLL_SECONDS, self.ledger.seconds_to_wait)):
            self._dispatch()

    def _has_step_or_ended(self) -> bool:
        self._check()
        if self._ready is None:
            self._ready = self.ledger.next_apply()
        return self._ready is not None or self.ledger.epoch_finished

    def _check(self) -> None:
        if isinstance(self._error, errors.ParameterServerLostError):
            self._error.step = self.ledger.version
        if self._error is not None:
            raise self._error

    def _send_all(self, apply: Apply) -> list[int]:
        """Brings the pushes of a step to the ps; returns the ids of those that are lost."""
        with self._changed:
            pushes = {admitted.push_id: self._pushes.get(admitted.push_id) for admitted in apply.pushes}
            known = _distinct(
                computed for computed in pushes.values() if computed is not None and not computed.lost
            )
            if self._program.halves is None:
                send_all(known, self._threads, self._changed, self.failed, self._check)
        if self._program.halves is not None and len(known) == len(pushes):
            with self._naming_lost_ps():
                makers = tell_each_other(known)
            with self._changed:
                send_all(makers, self._threads, self._changed, self.failed, self._check)
        with self._changed:
            return [push_id for push_id, computed in pushes.items() if computed is None or computed.lost]

    @contextlib.contextmanager
    def _naming_lost_ps(self):
        try:
            yield
        except tf.errors.OpError as error:
            lost_ps = self._threads.servers.behind(error)
            if lost_ps is None and compat.is_unreachable(error) and self._threads.servers.number > 1:
                lost_ps = self._threads.servers.between(error)
            if lost_ps is None:
                raise
            lost_ps.step = self.ledger.version
            raise lost_ps from error

    def _run(self, apply: Apply):
        pushes = _distinct(self._pushes[admitted.push_id] for admitted in apply.pushes)
        if self._program.halves is not None and self._program.halves.is_whole:
            pushes = pushes[:1]
        fresh = all(admitted.staleness == 0 for admitted in apply.pushes)
        damped = apply.factor != 1.0
        tensors = self._merged(pushes) if self._merges else [[*one.buckets, *one.kept] for one in pushes]
        variant = len(tensors), fresh, damped
        run = self._program.apply_function(*variant)
        factor = tf.constant(apply.factor, tf.float32) if damped else self._no_factor
        began = time.time()
        with interrupts_afterwards():
            with self._naming_lost_ps(), ON_FIRST_PS.calling(self._program, *variant), tf.device(FIRST_PS):
                outputs = run(factor, tensors)
            ended = time.time()
            with self._changed:
                self._note_applied(apply)
        events.emit(
            "step_applied",
            version=apply.version,
            pushes=apply.pushes,
            began=began,
            ended=ended,
        )
        self._last_read = functools.partial(self._program.logs.read, outputs)
        return self._last_read

    def _merged(self, pushes: list[ComputedPush]) -> list[list]:
        """Returns the tensors of one push instead of those of several of one base version."""
        buckets = pushes[0].buckets
        with self._naming_lost_ps(), tf.device(FIRST_PS):
            for computed in pushes[1:]:
                merge = self._program.merge(is_on_ps=True)
                with ON_FIRST_PS.calling(merge):
                    buckets = list(merge(*buckets, *computed.buckets))
        return [[*buckets, *pushes[0].kept]]

    def _note_applied(self, apply: Apply) -> None:
        self._ready = None
        self._program.note_applied()
        self.ledger.applied(apply)
        self._crew.applied()
        self._forget([*(admitted.push_id for admitted in apply.pushes), *apply.unused])
        for admitted in apply.pushes:
            self._release(admitted.batches)
        self._dispatch()

    # --- called under the lock ---------------------------------------------------------------------------------
    def _release(self, batches) -> None:
        """Has the chief forget batches that nobody will ask for again."""
        if self._data.feed is not None:
            for batch in batches:
                self._data.feed.release(batch.shard, batch.position)

    def _dispatch(self) -> None:
        self._changed.notify_all()
        if self._error is not None or not self._is_open or self._is_suspended:
            return
        try:
            started = self.ledger.dispatches()
        except TooFewWorkers as error:
            self._error = self._too_few_workers(str(error), self.ledger.version)
            return
        for dispatch in started:
            if dispatch.worker in self._leaving:
                continue
            self._submit(dispatch, self._data, self._program, self._epoch, self._arguments)
        self._announce_drops()

    def _submit(self, dispatch: Dispatch, *arguments: Any) -> None:
        self._threads.submit(dispatch.worker, PushJob(self, dispatch, *arguments))

    def _lose(self, index: int) -> None:
        for computed in self._pushes.values():
            holds_it = computed.needs_others or not computed.is_sent
            computed.lost = computed.lost or (computed.worker == index and holds_it)
        self._leaving.discard(index)
        self.ledger.lost(index)

    def _announce_drops(self) -> None:
        new = self.ledger.num_drops - self._num_drops_seen
        self._num_drops_seen = self.ledger.num_drops
        for dropped in list(self.ledger.drops)[-new:] if new else []:
            has_come = self._pushes.pop(dropped.push_id, None) is not None
            if not dropped.requeued and has_come:
                self._release(dropped.batches)
            elif not dropped.requeued:
                self._to_release.add(dropped.push_id)  # Its rows are counted when it comes.
            events.emit("push_dropped", **dataclasses.asdict(dropped))

    def _forget(self, push_ids) -> None:
        for push_id in push_ids:
            self._pushes.pop(push_id, None)

    # --- from the workers' threads -------------------------------------------------------------------------------
    def ran_out(self, dispatch: Dispatch, batch: Batch) -> None:
        """See `push_job.Receiver`."""
        with self._changed:
            self.ledger.ran_out(dispatch.push_id, batch)
            self._dispatch()

    def unwanted(self, dispatch: Dispatch) -> None:
        """See `push_job.Receiver`."""
        with self._changed:
            self.ledger.arrived(dispatch.push_id, 0)
            self._dispatch()

    def pulled(self, worker: Worker, num_bytes: int) -> None:
        """See `push_job.Receiver`."""
        self._bytes.pulled[worker.index] += num_bytes

    def arrived(self, worker: Worker, dispatch: Dispatch, rows: int, computed: ComputedPush) -> None:
        """See `push_job.Receiver`."""
        pushed = computed.num_bytes
        with self._changed:
            self._pushes[dispatch.push_id] = computed
            verdict = self.ledger.arrived(dispatch.push_id, rows)
            sends = verdict.outcome == "admitted" and not (computed.is_sent or computed.needs_others)
            if verdict.outcome == "dropped":
                self._forget([dispatch.push_id])
            if dispatch.push_id in self._to_release:
                self._to_release.remove(dispatch.push_id)
                self._release(dispatch.batches)
            computed.busy = sends
            if verdict.outcome != "dropped" or computed.is_sent or computed.needs_others:
                self._bytes.pushed[worker.index] += pushed
            if not sends:
                self._dispatch()
        if computed.times is not None:
            computed.times.emit(str(worker.task), verdict.outcome, rows)
        # If one of these fails, the worker is lost with all it holds.
        if sends:
            computed.send_timed(worker, hidden=False)
            with self._changed:
                computed.busy = False
                self._dispatch()
        elif self._merges and verdict.outcome == "held":
            self._merge_held(dispatch.push_id, computed)

    def _merge_held(self, push_id: int, computed: ComputedPush) -> None:
        """Adds a push that has to wait to one that waits beside it: neither memory nor traffic grows with the wait."""
        with self._changed:
            other = self._held_beside(push_id)
        if other is None:
            return
        merged = list(computed.program.merge(is_on_ps=False)(*other.buckets, *computed.buckets))
        with self._changed:
            # It may have been fetched, or have come into the step that is applied, in the meantime.
            if self._held_beside(push_id) is other:
                self._bytes.pushed[other.worker] -= other.num_bytes + computed.num_bytes
                other.buckets = merged
                self._bytes.pushed[other.worker] += other.num_bytes
                self._pushes[push_id] = other

    def _held_beside(self, push_id: int) -> ComputedPush | None:
        """Returns another push of the same worker and base version, if neither is on its way to being applied."""
        taken = {admitted.push_id for admitted in self._ready.pushes} if self._ready is not None else set()
        computed = self._pushes.get(push_id)
        if computed is None or push_id in taken:
            return None
        for other_id, other in self._pushes.items():
            is_alike = (other.worker, other.base_version, other.program) == (
                computed.worker,
                computed.base_version,
                computed.program,
            )
            waits = not (other.is_sent or other.busy or other.lost or other_id in taken)
            if other is not computed and is_alike and waits:
                return other
        return None

    def push_failed(self, index: int, epoch: int, error: Exception) -> None:
        """See `push_job.Receiver`."""
        with self._changed:
            if epoch == self._epoch:
                self._error = self._error or error
            self.worker_lost(index)

    def worker_lost(self, index: int) -> None:
        """See `worker.Owner`."""
        with self._changed:
            self._crew.worker_lost(index)
            self._dispatch()

    def may_lose(self, index: int) -> bool:
        """See `worker.Owner`. A step that updates variables on the worker must not be computed twice."""
        with self._changed:
            if not (self._is_open and self._program.updates_directly):
                return True
            self._leaving.add(index)
            has_push = any(computed.worker == index for computed in self._pushes.values())
            return not (has_push or self._threads.is_busy(index))

    def worker_joined(self, index: int) -> None:
        """See `worker.Owner`."""
        with self._changed:
            self._crew.worker_joined(index)
            self._dispatch()


def _distinct(pushes: Iterable[ComputedPush]) -> list[ComputedPush]:
    """Returns each once: several that waited on one worker may have become one."""
    return list(dict.fromkeys(pushes))
