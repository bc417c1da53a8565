"""Who starts the tasks, watches them, and carries out what was decided?"""

from __future__ import annotations

import dataclasses
import datetime
import pathlib
import queue
import re
import signal
import threading
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from types import FrameType
from typing import Protocol

from tfdist_ext._src.base import process_exit
from tfdist_ext._src.cluster.lifecycle import outcome
from tfdist_ext._src.cluster.specification import Task
from tfdist_ext._src.tools.launch.forks.servers import ForkServers
from tfdist_ext._src.tools.launch.supervision.children import Attachment, Child, Guard, RunningTask
from tfdist_ext._src.tools.launch.supervision.console import Console, OneProcessConsole
from tfdist_ext._src.tools.launch.supervision.decisions import (
    Action,
    Finish,
    JobDecisions,
    Phase,
    Restart,
    Rules,
    SendSignal,
    ending,
)
from tfdist_ext._src.tools.launch.supervision.exit_order import Blame, ExitOrder
from tfdist_ext._src.tools.launch.supervision.output import LogFile, Printer
from tfdist_ext._src.tools.launch.supervision.restarts import FailedAttempt, GroupRestarts, RestartRules

_OUTPUT_SECONDS = 2.0
# Python notices a signal that comes in the moment before a wait only when the wait is over.
_LONGEST_WAIT_SECONDS = 0.5


@dataclasses.dataclass(frozen=True)
class Exited:
    """A task has ended, with its code as `subprocess` gives it."""

    task: Task
    code: int


@dataclasses.dataclass(frozen=True)
class _Interrupted:
    signum: int


class StartTask(Protocol):
    """Starts a task somewhere else than on this machine."""

    def __call__(
        self,
        task: Task,
        environment: Mapping[str, str],
        *,
        printers: tuple[Printer, Printer],
        log_file: LogFile | None,
        attachment: Attachment | None,
        on_exit: Callable[[int], None],
    ) -> RunningTask:
        """Starts it, with the arguments of `Child`; `on_exit` is to be called with its return code."""


class Supervisor:
    """Runs one job from its start to its end, its restarts included.

    Args:
        command: What every task runs on this machine, or who starts the tasks elsewhere.
        plan: Called before each attempt with the number of restarts so far; gives the tasks, in the order of
            starting, with all their variables.
        rules: Grace, and restarts of single workers.
        restart_rules: Restarts of the whole group; by default none.
        log_dir: Folder for a full copy of each task's output, or None.
        names: What to call a task in the output, where that is not its own name.
        hidden: Lines of standard error that begin like this are not shown.
        cpus_of: Returns the CPUs to which a task on this machine is pinned, or None.
        as_one_process: Whether the job reads like one process. The leader, which is the chief or else the first worker,
            gets standard input, and its output passes through. The others add only messages that it lacks.
        console: Shows the output, in place of the console that `hidden` and `as_one_process` select.
        scratch_dir: A directory to delete if this process is killed while tasks run.
    """

    _can_change_leader = False

    def __init__(
        self,
        command: Sequence[str] | StartTask,
        plan: Callable[[int], Mapping[Task, Mapping[str, str]]],
        *,
        rules: Rules,
        restart_rules: RestartRules | None = None,
        log_dir: pathlib.Path | None = None,
        names: Mapping[Task, str] | None = None,
        hidden: re.Pattern[str] | None = None,
        cpus_of: Callable[[Task], Collection[int] | None] = lambda task: None,
        as_one_process: bool = False,
        console: Console | None = None,
        scratch_dir: pathlib.Path | None = None,
    ):
        self._command = command
        self._plan = plan
        self._cpus_of = cpus_of
        self._rules, self._restarts_of_a_task = rules, rules.worker_restarts
        self._restarts = GroupRestarts(restart_rules or RestartRules())
        self._log_dir = log_dir
        self._names = dict(names or {})
        # SimpleQueue, because its put may be called from a signal handler while get waits.
        self._events: queue.SimpleQueue[Exited | _Interrupted] = queue.SimpleQueue()
        self._children: dict[Task, RunningTask] = {}
        self._has_lost_logs = False
        self._exits = ExitOrder()
        self._scratch_dir = scratch_dir
        self._console = console or (
            OneProcessConsole(self._can_change_leader) if as_one_process else Console(hidden)
        )

    def interrupt(self, signum: int) -> None:
        """Stops the job as if this process had received a signal. Thread-safe."""
        self._events.put(_Interrupted(signum))

    def run(self) -> int:
        """Starts the tasks and stays until none runs and none is to be started again.

        Runs on: the main thread, which alone may handle signals; on another one they do what they did.

        Returns:
            The exit code of the job: 0, that of the first task to fail in the last attempt, or 128 + the signal
            that stopped it.

        Raises:
            OSError: The command cannot be started.
        """
        # What was ignored at the start (`nohup`, a shell's `&`) stays ignored, here and in the tasks, which inherit it.
        previous = {
            signum: signal.signal(signum, self._on_signal)
            for signum in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
            if signal.getsignal(signum) is not signal.SIG_IGN
            and threading.current_thread() is threading.main_thread()
        }
        self._guard, self._forks = Guard(self._scratch_dir), ForkServers()
        try:
            while True:
                finish = self._run_attempt()
                delay_seconds = self._delay_seconds(finish)
                if delay_seconds is None:
                    return self._ended(finish)
                signum = self._interrupted_within(delay_seconds)
                if signum is not None:
                    return self._ended(Finish(128 + signum, None))
        finally:
            for child in self._children.values():
                child.send_signal(signal.SIGKILL)
            self._forks.close()
            self._guard.close()
            self._console.close()
            for signum, handler in previous.items():
                signal.signal(signum, handler)

    def _run_attempt(self) -> Finish:
        """Starts all tasks and stays until none runs."""
        num_restarts = self._restarts.begin()
        self._environments = self._plan(num_restarts)
        self._decisions = self._new_decisions()
        self._started_at = time.monotonic()
        leader = min(self._environments, key=lambda task: (task.type != "chief", task.type != "worker"))
        self._console.begin_attempt(self._name(leader))
        for task in self._environments:
            if num_restarts:
                self._write_heading(task)
            self._start(task)
        while True:
            for action in self._next_actions():
                self._perform(action)
                if isinstance(action, Finish):
                    return action

    def _new_decisions(self) -> JobDecisions:
        return JobDecisions(list(self._environments), self._rules)

    def _final_reason(self) -> str | None:
        """Returns why the failed attempt must not be followed by another, if the restart rules cannot know."""
        return None

    def _delay_seconds(self, finish: Finish) -> float | None:
        """Decides, and says, when to start the group again; None ends the job."""
        failure, failed_at = finish.first_failure, self._decisions.failed_at
        if failure is None or failed_at is None:
            return None
        seconds_ago = datetime.timedelta(seconds=time.monotonic() - failed_at)
        failed = FailedAttempt(
            name=self._name(failure.task),
            code=failure.code,
            failed_at=datetime.datetime.now() - seconds_ago,
            seconds=failed_at - self._started_at,
        )
        delay = self._restarts.attempt_failed(
            failed, interrupted=self._decisions.was_interrupted, final_reason=self._final_reason()
        )
        if delay is not None:
            self._console.explain(failed.name, failed.code, is_final=False)
            self._say(self._restarts.announcement(delay))
        return delay

    def _interrupted_within(self, seconds: float) -> int | None:
        """Waits between two attempts, when only a signal can come; returns which one, if any."""
        event = self._next_event(time.monotonic() + seconds)
        assert event is None or isinstance(event, _Interrupted)
        return None if event is None else event.signum

    def _ended(self, finish: Finish) -> int:
        """Tells how the job ended, the last failure last."""
        result = "failed" if finish.first_failure else "finished"
        if finish.code and not finish.first_failure:
            result = f"stopped by {signal.Signals(finish.code - 128).name}"
        failure, history = finish.first_failure, self._restarts.report(result)
        if failure is None and self._decisions.first_failure is None:
            self._console.finish(list(map(self._name, self._children)), self._decisions.was_interrupted)
        for line in history:
            self._say(line)
        if failure is not None:
            self._console.explain(self._name(failure.task), failure.code, True, has_history=bool(history))
        return finish.code

    def _on_signal(self, signum: int, frame: FrameType | None) -> None:
        del frame
        if signum != signal.SIGINT or not process_exit.is_copy_of_interrupt():
            self.interrupt(signum)

    def _start(self, task: Task) -> None:
        environment = self._environments[task]

        def on_exit(code: int) -> None:
            self._events.put(Exited(task, code))

        if callable(self._command):
            self._children[task] = self._command(
                task,
                environment,
                printers=self._console.printers,
                log_file=self._log_file(task),
                attachment=self._console.attachment(self._name(task)),
                on_exit=on_exit,
            )
            return
        self._children[task] = Child(
            self._name(task),
            self._command,
            environment,
            printers=self._console.printers,
            log_file=self._log_file(task),
            guard=self._guard,
            on_exit=on_exit,
            cpus=self._cpus_of(task),
            attachment=self._console.attachment(self._name(task)),
            forks=self._forks,
        )

    def _next_event(self, deadline: float | None) -> Exited | _Interrupted | None:
        """Waits for an event; None if there was none before the deadline."""
        while True:
            rest = _LONGEST_WAIT_SECONDS if deadline is None else deadline - time.monotonic()
            try:
                return self._events.get(timeout=min(max(0.0, rest), _LONGEST_WAIT_SECONDS))
            except queue.Empty:
                if deadline is not None and time.monotonic() >= deadline:
                    return None

    def _next_actions(self) -> list[Action]:
        """Waits for an event or for the deadline, and asks what to do."""
        decisions, now = self._decisions, time.monotonic()
        if exited := self._exits.take(now, len(decisions.running), decisions.phase is Phase.TRAINING):
            return self._task_exited(*exited)
        deadline = decisions.deadline
        event = self._next_event(
            min(now + _LONGEST_WAIT_SECONDS, float("inf") if deadline is None else deadline)
        )
        if isinstance(event, _Interrupted):
            self._console.narrate(f"received {signal.Signals(event.signum).name}; stopping all tasks")
            return decisions.interrupted(event.signum, time.monotonic())
        if event is not None:
            self._exits.add(event.task, event.code, self._blame(event), time.monotonic())
            return []
        if decisions.phase in (Phase.TRAINING, Phase.DRAINING):
            self._console.tick()
        return self._timed_out() if deadline is not None and time.monotonic() >= deadline else []

    def _blame(self, exited: Exited) -> Blame:
        if exited.code <= 0 or self._decisions.phase is not Phase.TRAINING:
            return Blame.CAUSE
        self._children[exited.task].join_output(_OUTPUT_SECONDS)
        name = self._name(exited.task)
        if exited.code in outcome.CONSEQUENCE_CODES or self._console.is_victim(name):
            return Blame.VICTIM
        return Blame.CAUSE if self._console.leader in (None, name) else Blame.FOLLOWER

    def _timed_out(self) -> list[Action]:
        if self._console.is_saving:
            self._decisions.allow_save()
        if any(self._console.is_survivor(self._name(task)) for task in self._decisions.running):
            self._decisions.await_survivor(time.monotonic())
        if self._decisions.awaits_evaluator:
            self._say(
                f"the evaluator timed out {self._decisions.draining_seconds:g} s after training and is being "
                "stopped; its last evaluation may be lost. Increase --evaluator-timeout-seconds to wait longer"
            )
        return self._decisions.tick(time.monotonic())

    def _task_exited(self, task: Task, code: int) -> list[Action]:
        awaited_evaluator = self._decisions.awaits_evaluator
        had_failed = self._decisions.first_failure is not None
        actions = self._decisions.task_exited(task, code, time.monotonic())
        if (failure := self._decisions.first_failure) is not None and not had_failed:
            self._console.stop()
            self._console.narrate(f"{self._name(failure.task)} {ending(failure.code)}; stopping the others")
        elif code and self._decisions.phase is Phase.TRAINING:
            self._children[task].join_output(_OUTPUT_SECONDS)
            self._console.task_left(self._name(task))
        if self._decisions.awaits_evaluator and not awaited_evaluator:
            self._console.narrate(
                f"training finished; waiting up to {self._decisions.draining_seconds:g} s for the evaluator"
            )
        for action in actions:
            if isinstance(action, Restart):
                counted = f"restart {action.attempt} of {self._restarts_of_a_task}"
                times = "not counted" if action.attempt is None else counted
                self._say(f"{self._name(task)} {ending(code)}; restarting it alone ({times})")
        if task in self._decisions.retired:
            left = len(self._decisions.workers) - len(self._decisions.retired)
            self._say(f"{self._name(task)} {ending(code)} and has no restarts left; continuing with {left}")
        return actions

    def _perform(self, action: Action) -> None:
        if isinstance(action, SendSignal):
            self._children[action.task].send_signal(action.signum)
        elif isinstance(action, Restart):
            self._start(action.task)
        else:
            for child in self._children.values():
                child.join_output(_OUTPUT_SECONDS)

    def _log_file(self, task: Task) -> LogFile | None:
        if self._log_dir is None:
            return None
        return LogFile(self._log_dir / f"{task.type}-{task.index}.log", self._tell_of_lost_logs)

    def _tell_of_lost_logs(self, text: str) -> None:
        """Says it once for all tasks, whose logs are on one disk."""
        if not self._has_lost_logs:
            self._has_lost_logs = True
            self._say(text)

    def _write_heading(self, task: Task) -> None:
        """Parts an attempt from those before it, which the file keeps."""
        log, now = self._log_file(task), datetime.datetime.now()
        if log is not None:
            heading = f"--- tfdist-ext: attempt {self._restarts.num_attempts}, {now:%Y-%m-%d %H:%M:%S} ---\n"
            log.write(heading.encode())
            log.close()

    def _name(self, task: Task) -> str:
        return self._names.get(task, str(task))

    def _say(self, text: str) -> None:
        self._console.say(text)
