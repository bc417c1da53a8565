"""What does a ps or worker task do, and when does it end?

It serves until the *process* of the chief ends: saving a model after `fit` still needs the ps. When to end, and
with which code, is decided in `ChiefWatch`, which knows no sockets and is told the time.
"""

from __future__ import annotations

import dataclasses
import enum
import functools
import os
import queue
import signal
import sys
import threading
import time
from typing import Any, NoReturn

from tfdist_ext._src.base import operating_system, process_exit
from tfdist_ext._src.base.errors import ClusterSpecError
from tfdist_ext._src.cluster import environment
from tfdist_ext._src.cluster.addresses import split_address, words_if_elsewhere
from tfdist_ext._src.cluster.checks import preflight
from tfdist_ext._src.cluster.host import idle_gpus
from tfdist_ext._src.cluster.host.ports import socket_of_both_families
from tfdist_ext._src.cluster.lifecycle import completion
from tfdist_ext._src.cluster.security import protection
from tfdist_ext._src.cluster.servers import job_check
from tfdist_ext._src.cluster.servers.control import (
    TOKEN,
    Command,
    Control,
    Release,
    ShutdownNotice,
    StopPoll,
    use_secret,
)
from tfdist_ext._src.cluster.servers.reachability import (
    QUIET_SECONDS,
    Listening,
    answers,
    how_it_listens,
    outlast_outages,
    to_standard_error,
)
from tfdist_ext._src.cluster.servers.server import keep_freed_memory, start_server
from tfdist_ext._src.cluster.servers.stopping import StopNote
from tfdist_ext._src.cluster.specification import ClusterSpecification, Task

_AGAIN_SECONDS = 30.0
_PROBE_SECONDS = 2.0
_BETWEEN_SECONDS = 2.0
# A chief that dies right after it connected must have been seen.
_BETWEEN_SECONDS_AT_FIRST = 0.25
_BETWEEN_SECONDS_AT_THE_END = 0.1
# The chief says notice a moment before its end; what it does in that moment may still need this task.
_LINGER_SECONDS = 10.0
# How late the chief's next poll may be before a worker that has received SIGTERM exits without a release.
_LATE_POLL_SECONDS = 3.0
# A longer gap between two probes means that this process was suspended, probably together with the chief.
_LONGEST_GAP_SECONDS = 15.0


class ServingExit(enum.IntEnum):
    """The exit codes of a task that served.

    Attributes:
        CHIEF_ENDED: The chief exited with code 0.
        CHIEF_FAILED: The chief reported an uncaught exception or another exit code.
        CHIEF_LOST: The chief was killed, crashed, stopped responding, or lost a ps or all workers.
        CHIEF_NEVER_CAME: Nothing ever listened at the address of the chief.
        INTERRUPTED: SIGINT (Ctrl-C), here or at the chief.
        STOPPED: This worker received SIGTERM. Or the chief or a ps did, and the chief saved and exited; without
            checkpointing, SIGTERM has its default effect on these two.
    """

    CHIEF_ENDED = 0
    CHIEF_FAILED = 81
    CHIEF_LOST = 82
    CHIEF_NEVER_CAME = 83
    INTERRUPTED = 130
    STOPPED = 143


@dataclasses.dataclass(frozen=True)
class Ending:
    """How serving ends.

    Attributes:
        code: The exit code.
        message: Why, in one sentence.
    """

    code: ServingExit
    message: str


class ChiefWatch:
    """When does a task stop serving? Pure.

    Args:
        chief: How to name the chief, with its address.
        startup_timeout_seconds: How long to wait for the chief to be there at all.
        chief_timeout_seconds: How long a chief that was there may be away, while its machine answers.
        silence_timeout_seconds: How long its server may not respond, because it is frozen or unreachable. The chief
            waits as long for a ps.
        started: The time of the beginning, in seconds.
        leaves_alone: Whether this task exits after SIGTERM while the chief continues, as a worker does.
    """

    def __init__(
        self,
        chief: str,
        *,
        startup_timeout_seconds: float,
        chief_timeout_seconds: float,
        silence_timeout_seconds: float | None = None,
        started: float,
        leaves_alone: bool = False,
    ):
        self._chief = chief
        self._startup_timeout_seconds = startup_timeout_seconds
        self._chief_timeout_seconds = chief_timeout_seconds
        self._silence_timeout_seconds = (
            startup_timeout_seconds if silence_timeout_seconds is None else silence_timeout_seconds
        )
        self._started = started
        self._last_seen: float | None = None
        self._notice: ShutdownNotice | None = None
        self._leaves_alone = leaves_alone
        self._last_answer: float | None = None
        self._signal: signal.Signals | None = None
        self._is_released = False
        self._poll_interval: float | None = None
        self._stays_until = started
        self._linger_until = 0.0
        self._next_words = started + QUIET_SECONDS

    @property
    def pause_seconds(self) -> float:
        """How long to wait before the next probe."""
        if self._notice is not None or self._signal:
            return _BETWEEN_SECONDS_AT_THE_END
        return _BETWEEN_SECONDS_AT_FIRST if self._last_seen is None else _BETWEEN_SECONDS

    def heard(self, command: Command, now: float) -> None:
        """Learns that the chief has sent a command.

        Args:
            command: The command. Of two shutdown notices, the first counts.
            now: The time, in seconds.
        """
        self._last_seen = self._last_answer = now
        if isinstance(command, ShutdownNotice) and self._notice is None:
            self._notice = command
            self._linger_until = now + _LINGER_SECONDS
        elif isinstance(command, StopPoll):
            self._poll_interval = command.interval_seconds
            self._await_poll(now)
        elif isinstance(command, Release):
            self._is_released = True

    def asked_to_stop(self, now: float, signum: int = signal.SIGTERM) -> None:
        """Learns that this task got SIGTERM or SIGINT."""
        self._signal = signal.Signals(signum)
        self._await_poll(now)

    def _await_poll(self, now: float) -> None:
        if self._poll_interval is not None:
            self._stays_until = now + self._poll_interval + _LATE_POLL_SECONDS

    def suspended(self, seconds: float) -> None:
        """Excludes time in which this process did not run from the timeouts for a chief that has been seen."""
        if self._last_seen is not None:
            self._last_seen += seconds
        if self._last_answer is not None:
            self._last_answer += seconds

    def needs_answer(self, now: float) -> bool:
        """Returns whether the next probe must check that the chief responds. A recent command has shown that."""
        if self._notice is not None or self._signal and self._leaves_alone:
            return False
        return self._last_answer is None or now - self._last_answer >= _BETWEEN_SECONDS

    def departure(self, now: float) -> Ending | None:
        """Returns the ending of a task that has received a signal, once the chief no longer needs it."""
        may_leave = self._is_released or (self._leaves_alone and now >= self._stays_until)
        if self._signal is None or self._notice is not None or not may_leave:
            return None
        remark = ", and the job can continue without it" if self._leaves_alone else ""
        return Ending(ServingExit(128 + self._signal), f"it received {self._signal.name}{remark}")

    def probed(
        self, alive: bool, now: float, is_silent: bool = False, answered: bool = True
    ) -> Ending | None:
        """Learns whether something listens at the address of the chief.

        Args:
            alive: Whether the chief's port accepts connections, as that of a frozen process does too.
            now: The time, in seconds.
            is_silent: Whether there was no answer at all, so that nobody knows.
            answered: Whether the chief's server has responded to this probe, if the port is open.

        Returns:
            How to end, or None to go on.
        """
        if alive:
            self._last_seen = now
            if answered:
                self._last_answer = now
        if self._notice is not None:
            return None if alive and now < self._linger_until else self._ending_after(self._notice)
        if self._signal and not alive:
            return Ending(
                ServingExit(128 + self._signal), f"{self._signal.name}, and {self._chief} is unreachable"
            )
        if self._last_seen is None:
            return self._ending_of_nobody(now - self._started)
        if alive or is_silent:
            return self._ending_of_silence(now, "it is frozen" if alive else "its host is unreachable")
        gone = now - self._last_seen
        if gone < self._chief_timeout_seconds:
            return None
        return Ending(
            ServingExit.CHIEF_LOST,
            f"{self._chief} has been gone for {gone:.0f} s without a shutdown notice: it was killed, or this task "
            "cannot reach it any more",
        )

    def _ending_of_silence(self, now: float, cause: str) -> Ending | None:
        if self._last_answer is None:  # The server is still starting.
            since, timeout = self._started, max(self._startup_timeout_seconds, self._silence_timeout_seconds)
        else:
            since, timeout = self._last_answer, self._silence_timeout_seconds
        if now - since < timeout:
            return None
        return Ending(
            ServingExit.CHIEF_LOST,
            f"{self._chief} has not responded for {now - since:.0f} s: {cause}. To wait longer, set "
            f"{environment.UNRESPONSIVE_TIMEOUT} or `startup_timeout_seconds`",
        )

    def words(self, now: float) -> str | None:
        """Gives the sentence to announce.

        Args:
            now: The time, in seconds.

        Returns:
            Whom the task waits for: after 2 seconds and then every 30, until the chief is there; else None.
        """
        if self._last_seen is not None or now < self._next_words:
            return None
        self._next_words = now + _AGAIN_SECONDS
        return f"waiting for {self._chief} ({now - self._started:.0f} s)"

    def _ending_after(self, notice: ShutdownNotice) -> Ending:
        if notice.interrupted:
            return Ending(ServingExit.INTERRUPTED, f"{self._chief} was interrupted")
        if notice.stopped:
            return Ending(ServingExit.STOPPED, f"{self._chief} has saved and exited after SIGTERM")
        if not notice.failed:
            return Ending(ServingExit.CHIEF_ENDED, f"{self._chief} has ended")
        code = ServingExit.CHIEF_LOST if notice.lost_peer else ServingExit.CHIEF_FAILED
        return Ending(code, f"{self._chief} has failed: {notice.reason}")

    def _ending_of_nobody(self, waited: float) -> Ending | None:
        if waited < self._startup_timeout_seconds:
            return None
        return Ending(
            ServingExit.CHIEF_NEVER_CAME,
            f"{self._chief} did not connect within {waited:.0f} s; start it, or correct its address in TF_CONFIG",
        )


_lock = threading.Lock()  # Held until the server runs: a process serves once.
_serves: Task | None = None
# TensorFlow stops a server, and forgets a function, that nobody holds.
_held: list[Any] = []


def serve_until_chief_ends(
    specification: ClusterSpecification,
    *,
    startup_timeout_seconds: float | None = None,
    chief_timeout_seconds: float = 20.0,
    protect_traffic: bool | None = None,
    cluster_secret: str | None = None,
) -> int:
    """Serves this task to the chief until the chief's process ends, or until this worker receives SIGTERM.

    Runs on: ps and workers, in the main thread.

    Args:
        specification: The cluster as this task sees it.
        startup_timeout_seconds: Timeout for the chief to start; progress is written to standard error. Defaults to
            TFDIST_EXT_START_TIMEOUT_SECONDS, or 600. The argument also sets how long the chief may be frozen or
            unreachable later, which defaults to TFDIST_EXT_UNRESPONSIVE_TIMEOUT_SECONDS, else
            TFDIST_EXT_PEER_TIMEOUT_SECONDS, else 600.
        chief_timeout_seconds: How long the port of a previously running chief may be closed while its host is
            reachable.
        protect_traffic: See `ParameterServerStrategy`.
        cluster_secret: See `ParameterServerStrategy`.

    Returns:
        The exit code for `sys.exit`, one of `ServingExit`. Why it is not 0 is written to standard error.

    Raises:
        AuthenticationError: The secret differs from that of a running job, protected traffic lacks one, or this
            system cannot close the server to other users.
        ClusterSpecError: This task is not a ps or worker, or the cluster has no chief.
        ConfigurationMismatchError: This task and a running chief disagree about `protect_traffic`.
        OSError: The address of this task is in use.
        RuntimeError: This process serves already.

    Example:
        >>> import sys
        >>> from tfdist_ext.cluster import resolve, serve_until_chief_ends
        >>> specification = resolve()
        >>> if specification.task.type in ("ps", "worker"):  # doctest: +SKIP
        ...     sys.exit(serve_until_chief_ends(specification))
    """
    operating_system.require_posix()
    chief = _chief_of(specification)
    secret = protection.required_secret(specification, protect_traffic, cluster_secret)
    task, is_worker = specification.task, specification.task.type == "worker"
    outage_seconds = environment.unresponsive_timeout_seconds(startup_timeout_seconds)
    watch = ChiefWatch(
        f"{chief} at {specification.address_of(chief)}",
        startup_timeout_seconds=environment.seconds_to_start(startup_timeout_seconds),
        chief_timeout_seconds=chief_timeout_seconds,
        silence_timeout_seconds=outage_seconds,
        started=time.monotonic(),
        leaves_alone=is_worker,
    )
    commands: queue.SimpleQueue[Command | _Signal] = queue.SimpleQueue()
    note = StopNote(lambda: commands.put(_Signal()))
    try:
        if is_worker:
            note.hold(signal.SIGTERM)
        completion.register()
        usage = idle_gpus.keep_needed_gpu(specification, computes=is_worker)
        use_secret(cluster_secret)
        unreachable_server = functools.partial(_unreachable_server, specification)
        gpus = usage if usage["offered"] else None
        control = Control(task, commands.put, lambda: note.signum, gpus, unreachable_server)
        _start_once(specification, control, secret, outage_seconds)
        ending = _follow(task, watch, specification.address_of(chief), commands, note)
    except KeyboardInterrupt:
        ending = Ending(ServingExit.INTERRUPTED, "interrupted")
    finally:
        note.let_go()
    if ending.code is not ServingExit.CHIEF_ENDED:
        message = (
            f"{specification.task} ends with exit code {ending.code:d}: {ending.message.removesuffix('.')}."
        )
        if ending.code is ServingExit.CHIEF_NEVER_CAME:
            message += words_if_elsewhere(specification.address_of(specification.task))
        to_standard_error(message)
    return int(ending.code)


def exit_task(code: int) -> NoReturn:
    """Raises `SystemExit` for a task that has served, and ends the process right after its exit handlers.

    The chief may still call the server. A call that needs Python while the interpreter shuts down aborts the process.
    """
    if code:
        process_exit.observe_system_exit()
        process_exit.skip_finalization()
    sys.exit(code)


class _Signal:
    """Wakes the main thread after the signal."""


def _follow(
    task: Task, watch: ChiefWatch, address: str, commands: queue.SimpleQueue, note: StopNote
) -> Ending:
    """Probes the chief and receives its commands until it is time to end."""
    probed_at = now = time.monotonic()
    ending = None if note.signum else _probe(watch, address)
    while ending is None:
        try:
            command = commands.get(timeout=max(0.0, probed_at + watch.pause_seconds - time.monotonic()))
        except queue.Empty:
            pass
        else:
            if isinstance(command, _Signal):
                watch.asked_to_stop(time.monotonic(), note.signum)
                if note.signum == signal.SIGINT:
                    to_standard_error("interrupted; serving until the chief no longer needs this task")
                elif task.type == "ps":
                    to_standard_error(
                        f"{task} was asked to stop by SIGTERM; it ends when the chief has saved"
                    )
            else:
                watch.heard(command, time.monotonic())
                if isinstance(command, StopPoll):
                    note.hold(signal.SIGTERM, signal.SIGINT)
        before, now = now, time.monotonic()
        if now - before > _LONGEST_GAP_SECONDS:
            watch.suspended(now - before)
        ending = watch.departure(now)
        if ending is None and now >= probed_at + watch.pause_seconds:
            ending, probed_at = _probe(watch, address), time.monotonic()
    return ending


def _probe(watch: ChiefWatch, address: str) -> Ending | None:
    found = how_it_listens(address, _PROBE_SECONDS)
    alive, is_silent = found is Listening.ACCEPTED, found is Listening.SILENT
    # gRPC's own threads respond, so a chief that holds the interpreter's lock does too.
    answered = alive and watch.needs_answer(time.monotonic()) and answers(address, _PROBE_SECONDS)
    if not alive and completion.is_finished():
        watch.heard(ShutdownNotice(), time.monotonic())
    ending = watch.probed(alive, time.monotonic(), is_silent, answered)
    if ending is None and (words := watch.words(time.monotonic())) is not None:
        to_standard_error(words)
    return ending


def _unreachable_server(specification: ClusterSpecification) -> str | None:
    for task, address in specification.members:
        if task.type == "ps" and not answers(address, _PROBE_SECONDS):
            return f"{task} at {address}"
    return None


def _chief_of(specification: ClusterSpecification) -> Task:
    task, jobs = specification.task, specification.jobs
    if task.type not in ("ps", "worker") or specification.address is None:
        raise ClusterSpecError(
            f"Only the `ps` and `worker` tasks of a cluster can serve; this task is {task}."
        )
    if "chief" not in jobs:
        raise ClusterSpecError(
            f"Task {task} cannot know when training ends: the cluster has no chief. Add "
            '"chief": ["host:port"] to the cluster of every task.'
        )
    return Task("chief", 0)


def _start_once(
    specification: ClusterSpecification, control: Control, secret: str | None, outage_seconds: float
) -> None:
    from tfdist_ext._src.base import compat
    from tfdist_ext._src.data.parquet_reader import service
    from tfdist_ext._src.parameter_server import scheduling
    from tfdist_ext._src.parameter_server.data import worker_files

    global _serves
    task = specification.task
    with _lock:
        if _serves is not None:
            raise RuntimeError(
                f"This process is already serving as {_serves}; a process can serve only once."
            )
        _check_free(task, specification.address_of(task))
        protection.start(specification, secret, [Task("chief", 0)], outage_seconds=outage_seconds)
        if secret is None and task.type == "worker":
            job_check.check_running_job(specification)
        # Before the server listens: who finds it can already call.
        compat.register_python_function(TOKEN, control)
        scheduling.register()
        service.register()
        worker_files.register(preflight.context())
        _held.extend([control, _start_server(specification)])
        outlast_outages(specification.address_of(task), outage_seconds)
        _serves = task


def _check_free(task: Task, address: str) -> None:
    """Says in one sentence what TensorFlow would say in many."""
    _, port = split_address(address)
    with socket_of_both_families() as attempt:
        try:
            attempt.bind(("", port))
        except OSError as error:
            raise OSError(
                error.errno,
                f"Task {task} cannot listen at {address} ({os.strerror(error.errno or 0)}). If it is not "
                "running already, give it another port in the TF_CONFIG of every task",
            ) from None


def _start_server(specification: ClusterSpecification) -> Any:
    import tensorflow as tf

    keep_freed_memory()
    jobs = {job: tasks for job, tasks in specification.jobs.items() if job != "evaluator"}
    task = specification.task
    return start_server(tf.train.ClusterSpec(jobs), task.type, task.index, specification.rpc_layer or "grpc")
