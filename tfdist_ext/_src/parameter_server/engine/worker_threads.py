"""How does the chief run functions on its workers, and what does it do when one does not answer?

Each worker has a thread here, which runs one job at a time on it and blocks until the job is done. A second thread a
worker fetches what it holds, so that nobody else has to block on a worker that may never answer. One more thread
watches them all: TensorFlow's calls have no deadline, and whatever is new to the chief is sent to every worker, so that
one stopped process would stop everything. What follows from a failure or a silence `membership.py` says.
"""

from __future__ import annotations

import queue
import threading
import time
from collections.abc import Callable
from typing import ClassVar

import tensorflow as tf
from absl import logging

from tfdist_ext._src.base import compat, errors, events, process_exit
from tfdist_ext._src.base.daemon_threads import DaemonThread
from tfdist_ext._src.cluster.security import tunnel
from tfdist_ext._src.cluster.servers import control, job_check
from tfdist_ext._src.cluster.servers.in_process import runs_in_this_process
from tfdist_ext._src.cluster.servers.reachability import (
    Listening,
    answers,
    hang_up,
    how_it_listens,
    listening,
)
from tfdist_ext._src.cluster.specification import Task
from tfdist_ext._src.parameter_server.engine.blocked_workers import BlockedWorkers
from tfdist_ext._src.parameter_server.engine.departures import Departures
from tfdist_ext._src.parameter_server.engine.first_calls import ON_FIRST_PS
from tfdist_ext._src.parameter_server.engine.lost_servers import LostServers
from tfdist_ext._src.parameter_server.engine.membership import Do, Failure, Workers
from tfdist_ext._src.parameter_server.engine.worker import Job, Owner, Probe, Worker

_SHORTEST_WATCH_SECONDS = 0.25
_LONGEST_WATCH_SECONDS = 2.0
_LONGEST_CHANGE_SECONDS = 10.0
# How long a returning worker may take to finish the calls it received before it was lost. One may never end.
_OLD_CALLS_SECONDS = 30.0
# How long the calls of a leaving worker may take to end, which spares TensorFlow's warnings about broken ones.
_LAST_CALLS_SECONDS = 0.5
# How long the process of a released worker may take to exit.
_EXIT_SECONDS = 10.0
_PAUSE_SECONDS = 0.02
# The pause between two rounds of asking failing workers whether they reach the ps, and the timeout of an answer.
_DIAGNOSIS_SECONDS = 10.0


class WorkerThreads:
    """The threads of all workers of a cluster.

    Args:
        specification: `ClusterSpecification`.
        server_def: Description of the whole cluster, for connecting again.

    Attributes:
        members: `Workers`, who is there. A worker's own threads and the one that watches tell it; each call changes
            one thing that Python changes at once, so that no lock is held.
        servers: `LostServers`.
        departures: `Departures`.
        is_in_use: False while TensorFlow's coordinator may manage the workers instead. Until then, nothing here
            reconnects to a worker, and the watch only cuts the connections to silent tasks.
    """

    _of_this_process: ClassVar[list[WorkerThreads]] = []

    def __init__(self, specification, server_def):
        self.specification = specification
        self._server_def = server_def
        self.servers = LostServers(specification)
        # Held while TensorFlow's list of tasks changes. When the interpreter has ended nobody cuts connections: a
        # change is finished before, and no other one begun.
        self._connecting = threading.Lock()
        process_exit.register(
            process_exit.Stage.STOP_WORK, lambda: self._connecting.acquire(timeout=_LONGEST_CHANGE_SECONDS)
        )
        self._owner: Owner | None = None
        # Held while the owner changes, and not while it is told: it may want to take over in turn.
        self._owner_lock = threading.Lock()
        count = len(specification.jobs["worker"])
        self.members = Workers(count, time.monotonic())
        self.workers = [Worker(index) for index in range(count)]
        self._blocked = BlockedWorkers([f"{one.task} at {self.address(one.index)}" for one in self.workers])
        self.departures = Departures(self)
        self.is_in_use = False
        # Released workers whose old process may still answer.
        self._exiting: set[int] = set()
        self._threads: dict[tuple[int, bool], threading.Thread] = {}
        DaemonThread(target=self._watch, name="tfdist_ext-watch").start()

    @classmethod
    def shared(cls, specification, server_def) -> WorkerThreads:
        """Returns the threads of this process for a cluster; started at first use.

        All strategies share them: connecting to a worker again must not be done by two threads at a time.
        """
        for threads in cls._of_this_process:
            if threads.specification is specification or threads.specification == specification:
                return threads
        cls._of_this_process.append(threads := cls(specification, server_def))
        if not runs_in_this_process(specification):
            threads.departures.start()
            DaemonThread(target=threads._diagnose, name="tfdist_ext-diagnose").start()
            threads.servers.name_in_uncaught_errors()
        return threads

    def missing(self) -> tuple[str, ...]:
        """Names the workers that are not there or do not answer: `("worker:1 at 127.0.0.1:2222", ...)`."""
        causes = {index: self._blocked.cause(index) or why for index, why in self.members.absent().items()}
        return tuple(
            f"{self.workers[index].task} at {self.address(index)}{f' ({why})' if why else ''}"
            for index, why in causes.items()
        )

    def take_over(self, owner: Owner, timeout_seconds: float) -> None:
        """Makes `owner` the one that hears of workers; the one before is suspended until it takes over again."""
        self.members.timeout_seconds, self.is_in_use = timeout_seconds, True
        with self._owner_lock:
            before, self._owner = self._owner, owner
        if before is not None and before is not owner:
            before.suspend()

    def let_go(self, owner: Owner) -> None:
        """Forgets an owner that has nothing left to do: it holds the graphs of a model."""
        with self._owner_lock:
            if self._owner is owner:
                self._owner = None

    def submit(self, index: int, job: Job) -> None:
        """Gives a worker its next job."""
        self._put(self.workers[index], job, fetches=False)

    def fetch(self, index: int, job: Job) -> None:
        """Has a job done beside the others: it takes what the worker holds elsewhere."""
        self._put(self.workers[index], job, fetches=True)

    def _put(self, worker: Worker, job: Job, fetches: bool) -> None:
        """Queues a job, and starts its thread at first use: spares need none, and executions fetch nothing."""
        inbox, key = worker.to_fetch if fetches else worker.inbox, (worker.index, fetches)
        inbox.put(job)
        if key not in self._threads:
            name = f"tfdist_ext-{worker.task}{'-fetch' if fetches else ''}"
            thread = DaemonThread(target=self._serve, args=(worker, inbox, fetches), name=name)
            if self._threads.setdefault(key, thread) is thread:
                thread.start()

    def address(self, index: int) -> str:
        """Returns `host:port` of a worker."""
        return self.specification.address_of(Task("worker", index))

    # --- for `Departures` ------------------------------------------------------------------------------------------
    def is_busy(self, index: int) -> bool:
        """Returns whether a worker has a job, running or queued."""
        return not self.workers[index].inbox.empty() or self.members.is_calling(index)

    def may_hand_back(self, index: int) -> bool:
        """See `Owner.may_lose`."""
        return (owner := self._owner) is None or owner.may_lose(index)

    def hand_back(self, index: int, incarnation: int) -> None:
        """Gives the jobs of a worker that has received SIGTERM to the others. Late results are ignored."""
        if self.is_in_use and Do.TELL_LOST in self.members.notice(index, incarnation):
            worker = self.workers[index]
            logging.warning(
                "%s at %s received SIGTERM or Ctrl-C and leaves; the job continues without it.",
                worker.task,
                self.address(index),
            )
            events.emit("worker_lost", task=str(worker.task), reason="SIGTERM")
            self._abandon(worker)

    def release(self, worker: Worker) -> bool:
        """Lets a worker exit after `hand_back`. Returns False if this must be repeated."""
        deadline = time.monotonic() + _LAST_CALLS_SECONDS
        while self.is_busy(worker.index) and time.monotonic() < deadline:
            time.sleep(_PAUSE_SECONDS)
        # A change of TensorFlow's list that includes a dead worker would wait for its replacement.
        if not self._connecting.acquire(timeout=_LAST_CALLS_SECONDS):
            return False
        try:
            self._exiting.add(worker.index)
            control.release(worker.task)
        except (tf.errors.OpError, RuntimeError, ValueError):
            pass  # It has exited before its reply, or exits when the polls end.
        finally:
            self._connecting.release()
        deadline = time.monotonic() + _EXIT_SECONDS
        while listening(self.address(worker.index)) and time.monotonic() < deadline:
            time.sleep(_PAUSE_SECONDS)
        self._exiting.discard(worker.index)
        return True

    def _abandon(self, worker: Worker) -> None:
        for job in list(worker.jobs.values()):
            job.lost(worker)
        self._tell_lost(worker)

    # --- on the thread that watches ------------------------------------------------------------------------------
    def _watch(self) -> None:
        """A call to a process that is stopped, or to a machine that is cut off, would last for ever."""
        while True:
            pause = self.members.timeout_seconds / 4
            time.sleep(max(_SHORTEST_WATCH_SECONDS, min(pause, _LONGEST_WATCH_SECONDS)))
            for worker in self.workers:
                if self.members.is_watched(worker.index):
                    self._look_at(worker)
            error = self.servers.look()
            if error is not None:
                # All calls to ps may wait for the one that does not answer.
                self._tell_of_failure(error)
                self.servers.hang_up()

    def _look_at(self, worker: Worker) -> None:
        address = self.address(worker.index)
        greets = answers(address)
        if not self.is_in_use:
            if Do.HANG_UP in self.members.looked_at_unused(worker.index, greets, time.monotonic()):
                hang_up(address)
            return
        listens = greets or listening(address)
        do, why = self.members.seen(worker.index, answers=greets, listens=listens, now=time.monotonic())
        if Do.TELL_LOST in do:
            logging.warning("%s at %s %s; training continues without it.", worker.task, address, why)
            events.emit("worker_overdue", task=str(worker.task), reason=why)
            self._abandon(worker)
        if Do.PROBE in do:
            self.submit(worker.index, Probe())
        if Do.HANG_UP in do:
            hang_up(address)

    def _diagnose(self) -> None:
        """Asks failing workers whether they reach the ps. Their calls only hang or fail if they do not."""
        while True:
            time.sleep(_DIAGNOSIS_SECONDS)
            # A ps that the chief cannot reach either is reported as such.
            failing = self.members.failing() if self.servers.silent(after_seconds=0.0) is None else []
            unreachable = {index: server for index in failing if (server := self._unreachable_server(index))}
            for warning in self._blocked.update(unreachable, time.monotonic()):
                logging.warning("%s", warning)
            if error := self._blocked.error(self.servers.account.patience_seconds, time.monotonic()):
                self._tell_of_failure(error)

    def _unreachable_server(self, index: int) -> str | None:
        address = self.address(index)
        answer = control.ask(address, control.PROBE_SERVERS, _DIAGNOSIS_SECONDS) if answers(address) else None
        return (answer or {}).get("unreachable")

    # --- on the worker's threads ---------------------------------------------------------------------------------
    def _serve(self, worker: Worker, inbox: queue.SimpleQueue, fetches: bool) -> None:
        executor = compat.synchronous_executor()
        while True:
            job = inbox.get()
            worker.jobs[fetches] = job
            self.members.call_begins(worker.index, fetches, time.monotonic())
            try:
                with compat.executing_on(executor), tf.device(worker.device):
                    job.run(worker)
                self.members.call_succeeded(worker.index)
            except Exception as error:
                executor.clear_error()
                worker.jobs.pop(fetches, None)
                try:
                    self._after_failure(worker, job, error, fetches)
                except Exception as unforeseen:
                    # Training must not wait for a thread that is no more.
                    job.failed(worker, unforeseen)
            worker.jobs.pop(fetches, None)
            del job  # Holds tensors.
            if Do.TELL_JOINED in self.members.call_ends(worker.index, fetches):
                logging.warning("%s at %s is responding again.", worker.task, self.address(worker.index))
                self._tell_joined(worker)

    def _after_failure(self, worker: Worker, job: Job, error: Exception, fetches: bool) -> None:
        self.members.call_returned(worker.index, fetches)
        lost_ps = self.servers.behind(error)
        if lost_ps is not None:
            job.failed(worker, lost_ps)
            return
        is_remote = isinstance(error, tf.errors.OpError)
        failure = Failure(
            is_remote=is_remote,
            unreachable=compat.is_unreachable(error),
            forgot=compat.has_forgotten(error) or compat.is_context_aborted(error),
            answers=not is_remote or answers(self.address(worker.index)),
            servers_are_reached=not is_remote or self.servers.are_reached(),
        )
        do = self.members.call_failed(worker.index, fetches, failure)
        if Do.BLAME_JOB in do:
            # Nobody knows how far an iterator came.
            worker.reader.close()
            job.failed(worker, error)
        elif Do.PROBE in do:
            job.lost(worker)
            self.submit(worker.index, Probe())
        elif Do.TRY_AGAIN in do:
            self._pause(worker, job, error)
        else:
            self._connect_again(worker, job, error)

    def _pause(self, worker: Worker, job: Job, error: Exception) -> None:
        logging.warning("A call to %s failed (%s); trying again.", worker.task, compat.first_line(error))
        worker.reader.close()
        job.lost(worker)
        self._tell_lost(worker)
        time.sleep(self.members.pause(worker.index))
        self._tell_joined(worker)

    def _connect_again(self, worker: Worker, job: Job, error: Exception) -> None:
        address, reason = self.address(worker.index), compat.first_line(error)
        if not self.members.has_notice(worker.index):
            if how_it_listens(address) is Listening.REFUSED:
                reason = "its process has exited"
            logging.warning(
                "%s at %s is lost; training continues without it (%s). Restart it to restore throughput.",
                worker.task,
                address,
                reason,
            )
            events.emit("worker_lost", task=str(worker.task), reason=reason)
        worker.forget()
        job.lost(worker)
        self._tell_lost(worker)
        self._drain(worker)
        while worker.index in self._exiting:
            time.sleep(_PAUSE_SECONDS)
        self._leave_out(worker)
        pause = self.members.first_pause(worker.index)
        while not self._connected(worker, error):
            self._note_connection(worker, error)
            pause = self.members.next_pause(pause)
            time.sleep(pause)
        if not runs_in_this_process(self.specification):
            self.departures.has_signal(worker)  # Before its first job.
        logging.warning("%s at %s is back.", worker.task, address)
        events.emit("worker_returned", task=str(worker.task))
        self._tell_joined(worker)

    def _note_connection(self, worker: Worker, error: Exception) -> None:
        """Ends the training if nobody else is there and this one, though it listens, cannot be used."""
        address = self.address(worker.index)
        if Do.GIVE_UP not in self.members.connection_tried(worker.index, listening(address)):
            return
        remedy = "Check whether another program or job uses the port."
        if server := self._unreachable_server(worker.index):
            remedy = f"It cannot reach {server}. Check the route and the firewall between their hosts."
        self._tell_of_failure(
            errors.WorkersLostError(
                f"{worker.task} at {address} listens, but {self.members.connections(worker.index)} connections in "
                f"a row failed, and no other worker is available. The last error: {compat.first_line(error)}. "
                + remedy,
                tasks=self.missing(),
            )
        )

    def _drain(self, worker: Worker) -> None:
        while True:
            try:
                worker.inbox.get_nowait().lost(worker)
            except queue.Empty:
                return

    def _leave_out(self, worker: Worker) -> None:
        """Takes a worker that does not answer out of TensorFlow's list, to all of which every new function is sent."""
        address = self.address(worker.index)
        if not listening(address) or (self.members.has_notice(worker.index) and answers(address)):
            return  # A call to it fails at once.
        self.members.leaves(worker.index, True)
        try:
            self._update(None)
        except tf.errors.OpError as error:
            logging.info("Could not remove %s from the cluster (%s).", worker.task, compat.first_line(error))
        finally:
            self.members.leaves(worker.index, False)

    def _connected(self, worker: Worker, cause: Exception) -> bool:
        address = self.address(worker.index)
        if not answers(address):
            return False
        if not compat.close_worker_context(address, _OLD_CALLS_SECONDS):
            logging.warning(
                "%s at %s is still running an abandoned call; reconnecting anyway.", worker.task, address
            )
        # The worker may have gone during the wait, and TensorFlow would block until it is back.
        if not (answers(address) and self._is_of_this_job(worker)):
            return False

        def note_return() -> None:
            self._note_connection(worker, cause)
            self.members.connected(worker.index, time.monotonic())

        try:
            self._update(worker.index, note_return)
        except tf.errors.OpError as error:
            logging.info("Connecting to %s failed (%s); trying again.", worker.task, compat.first_line(error))
            return False
        return True

    def _is_of_this_job(self, worker: Worker) -> bool:
        """Another job may have taken the address of a lost worker. With protected traffic, TLS has checked that."""
        if tunnel.current is not None or runs_in_this_process(self.specification):
            return True
        try:
            return job_check.check_task(self.specification, worker.task)
        except errors.AuthenticationError as error:
            logging.log_every_n_seconds(logging.WARNING, "Not reconnecting: %s", 60, error)
            return False

    def _update(self, joining: int | None, then: Callable[[], None] = lambda: None) -> None:
        """Makes TensorFlow's list that of the workers that answer, and of one that comes back.

        With one in it that died a moment ago TensorFlow would wait until it is back. One that does not answer at this
        moment it takes for a new one, which knows nothing: with a ps the variables would be gone.

        Args:
            joining: The worker that comes back, or None.
            then: Called before the next change of the list, which would otherwise drop that worker again.
        """
        self.servers.reach_all()
        with self._connecting:
            others = [index for index in self.members.there() if index != joining]
            answering = {
                index: index not in self._exiting and answers(self.address(index)) for index in others
            }
            absent, unaware = self.members.to_leave_out(answering, joining)
            for index in unaware:
                self.submit(index, Probe())
            with ON_FIRST_PS.forgetting():
                compat.update_cluster(self._server_def, {"worker": absent})
            then()

    # --- told to the owner -------------------------------------------------------------------------------------------
    def _tell_lost(self, worker: Worker) -> None:
        if (owner := self._owner) is not None:
            owner.worker_lost(worker.index)

    def _tell_joined(self, worker: Worker) -> None:
        if (owner := self._owner) is not None:
            owner.worker_joined(worker.index)

    def _tell_of_failure(self, error: Exception) -> None:
        if (owner := self._owner) is not None:
            owner.failed(error)
