"""Checks the hosts of a job, and plans and starts its tasks on them for the supervisor."""

from __future__ import annotations

import collections
import concurrent.futures
import contextlib
import dataclasses
import itertools
import os
import shlex
import signal
import threading
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, Self

from tfdist_ext._src.cluster.environment import REPLACEMENT
from tfdist_ext._src.cluster.lifecycle import elastic_launch
from tfdist_ext._src.cluster.specification import Task
from tfdist_ext._src.tools.launch.jobs.plan import HOST, JobShape, cluster_variables, tasks_with_address
from tfdist_ext._src.tools.launch.project import omissions, snapshot
from tfdist_ext._src.tools.launch.project.progress import Progress
from tfdist_ext._src.tools.launch.ssh import checks, hosts, network, transfer
from tfdist_ext._src.tools.launch.ssh.channel import Message
from tfdist_ext._src.tools.launch.ssh.connection import HostError, Link, on_hosts
from tfdist_ext._src.tools.launch.ssh.remote_host import RemoteHost
from tfdist_ext._src.tools.launch.ssh.remote_task import RemoteTask
from tfdist_ext._src.tools.launch.ssh.request import Request
from tfdist_ext._src.tools.launch.supervision.children import Guard
from tfdist_ext._src.tools.launch.supervision.output import say

# While the job runs, the supervisor waits only this long for a host, and then uses its last answer.
_ANSWER_SECONDS = 5.0
_CLOSE_SECONDS = 10.0


class SshJob:
    """The hosts of a job. It is a `Job`, and the supervisor's `StartTask`.

    Args:
        request: What to run.
        shape: All tasks.
        secret: The cluster secret.
        min_workers: The lower bound of an elastic job, or None.
        announce: Receives a message with the hosts of the tasks.
        links: For a detached supervisor, what connects to each agent.

    Attributes:
        request: What to run.
        secret: The cluster secret.
        hosts: The hosts that have tasks, the first leader's first.
        addresses: Where the others reach each host, after `check`.

    Raises:
        ValueError: The hosts have too few slots.
    """

    def __init__(
        self,
        request: Request,
        shape: JobShape,
        secret: str,
        min_workers: int | None = None,
        *,
        announce: Callable[[str], None] = say,
        links: Mapping[str, Callable[[], Link]] | None = None,
    ):
        self._announce, self._links, self._stopping = announce, links or {}, threading.Lock()
        self.request, self._shape, self.secret, self._min_workers = request, shape, secret, min_workers
        self._placed = self._first_placed = hosts.place(shape, request.slots)
        self._slots = hosts.worker_slots(request.slots)[: shape.num_trainers]
        used = [name for name in request.slots if name in self._placed.values()]
        self._names = list(dict.fromkeys([self._placed[self._first_leader()], *used]))
        if request.record is not None:
            self.request = dataclasses.replace(
                request, record=dataclasses.replace(request.record, hosts=self._names)
            )
        self.addresses: dict[str, str] = {}
        self._ports: dict[str, list[int]] = {}
        self._modes: dict[Task, str] = {}
        self._numbers, self._started_at = itertools.count(), time.monotonic()

    def __enter__(self) -> Self:
        self._guard = Guard()
        self.hosts = {
            name: RemoteHost(
                name, self.request, self._guard, self._slots.count(name), self._stop, self._links.get(name)
            )
            for name in self._names
        }
        return self

    def __exit__(self, *exception: object) -> None:
        for host in self.hosts.values():
            host.close()
        deadline = time.monotonic() + _CLOSE_SECONDS
        for host in self.hosts.values():
            host.wait(max(0.0, deadline - time.monotonic()))
        self._guard.close()

    @property
    def command(self) -> Self:
        """See `Job`."""
        return self

    def prepare(self) -> int | None:
        """See `Job`."""
        if self.request.copy is not None and (left_out := self.request.copy.left_out):
            say(
                f"not sending {omissions.summary(left_out)}, which Git ignores; --include sends what the job needs"
            )
        if not (problems := self.check()):
            return None
        for host in self.hosts.values():
            if host.has_record:
                host.ask("end_job", code=checks.exit_code(problems), leader=None)
        return checks.report(problems, len(self.hosts))

    def check(self) -> dict[str, HostError]:
        """Prepares all hosts at once, and returns the problem of each that is not ready."""
        copy, record = self.request.copy, self.request.record
        with (
            snapshot.marker(copy.root)
            if copy and record and record.checkpoints
            else contextlib.nullcontext() as marker
        ):
            problems = self._on_hosts(self.hosts, lambda host: host.connect(marker))
        connected = [name for name in self.hosts if name not in problems]
        if building := [name for name in connected if self.hosts[name].facts["is_incomplete"]]:
            say(f"building a Python environment on {', '.join(building)}; later jobs reuse it")
        progress = Progress("copying to the hosts")
        problems |= self._on_hosts(connected, lambda host: host.prepare(progress))
        # The chief takes the checkpoints from any host. Elastic workers keep no copy.
        sources = connected if self._shape.num_ps or self._min_workers is None else []
        is_held = any(self.hosts[name].facts.get("has_checkpoints") for name in sources)
        if (leader := self._placed[self._first_leader()]) not in problems and not is_held:
            problems |= self._on_hosts(
                [leader], lambda host: checks.check_leader(leader, host.facts, self.request)
            )
        problems |= checks.version_problems(
            {
                name: self.hosts[name].facts
                for name in connected
                if not self.hosts[name].facts["is_incomplete"]
            }
        )
        problems = problems or self._choose_addresses() or self._on_hosts(self.hosts, self._reserve_ports)
        notes = collections.defaultdict(list)
        for name, host in self.hosts.items():
            for note in host.notes:
                notes[note].append(name)
        for note, names in notes.items():
            say(note.replace("{}", ", ".join(names), 1))
        return {name: problems[name] for name in self.hosts if name in problems}

    def resources(self) -> tuple[dict[str, Message], dict[str, HostError]]:
        """Returns `Agent.resources` of each host after `check`, and the problems of those that fail."""
        found: dict[str, Message] = {}
        return found, self._on_hosts(
            self.hosts, lambda host: found.update({host.name: host.call("resources")})
        )

    def cpus_of(self, task: Task) -> None:
        """See `Job`. Each agent pins its own tasks."""

    def plan(self, restart_count: int) -> dict[Task, dict[str, str]]:
        """Returns the tasks of an attempt with their variables, on new ports; see `Supervisor`."""
        if restart_count:
            self._ports |= self._answers("ports", lambda name: {"count": len(self._ports[name])})
        ports = {name: iter(numbers) for name, numbers in self._ports.items()}
        names = [self._placed[task] for task in tasks_with_address(self._shape)]
        self._modes.clear()
        if not restart_count or self._placed != self._first_placed:
            self._announce(f"starting {hosts.describe(self._placed)}")
        return cluster_variables(
            self._shape, [next(ports[name]) for name in names], [self.addresses[name] for name in names],
            self.secret, restart_count,
        )  # fmt: skip

    def __call__(self, task: Task, environment: Mapping[str, str], **connections: Any) -> RemoteTask:
        """Starts a task; see `StartTask`."""
        name, started = self._placed[task], RemoteTask(next(self._numbers), str(task), **connections)
        restarts_alone = self._min_workers is not None or REPLACEMENT in environment
        announces = restarts_alone and not self._shape.num_ps and task.type != "evaluator"
        self.hosts[name].start(
            started,
            task=(task.type, task.index),
            shape=dataclasses.asdict(self._shape),
            neighbors=[(one.type, one.index) for one, host in self._placed.items() if host == name],
            variables=dict(environment),
            elastic_seconds=time.monotonic() - self._started_at if announces else None,
        )
        return started

    def plan_attempt(
        self, shape: JobShape, restart_count: int, lost: Sequence[Task]
    ) -> dict[Task, dict[str, str]]:
        """See `Hosts`. Disconnected hosts are left out, as long as enough workers remain."""
        if self._min_workers is None:
            return self.plan(restart_count)
        is_down = [not self.hosts[name].is_connected for name in self._slots]
        suspects = {self._placed[task] for task in lost}
        count = min(shape.num_trainers, max(self._min_workers, is_down.count(False)))
        # The first host has the checkpoints, unless the directory is shared.
        ranked = sorted(
            range(len(self._slots)),
            key=lambda slot: (is_down[slot], slot > 0 and self._slots[slot] in suspects),
        )
        self._shape = shape.with_trainers(count)
        workers = [self._slots[slot] for slot in sorted(ranked[:count])]
        placed = hosts.place(self._shape, self.request.slots, workers)
        if shape.num_ps:  # Only workers move.
            placed |= {task: name for task, name in self._first_placed.items() if task.type != "worker"}
        elif workers[0] != self._slots[0]:
            say(
                f"restarting without {self._slots[0]}; checkpoints that are only on its disk are not available"
            )
        self._placed = placed
        return self.plan(restart_count)

    def modes(self) -> dict[Task, str]:
        """See `Hosts`."""
        answers = self._answers("modes")
        for task, name in self._placed.items():
            if mode := answers.get(name, {}).get(str(task)):
                self._modes[task] = mode
        return dict(self._modes)

    def reset(self, task: Task) -> None:
        """See `Hosts`. The agent gives each start of a task new files."""
        self._modes.pop(task, None)

    def mark_finished(self) -> None:
        """See `Hosts`."""
        for host in self.hosts.values():
            host.ask("mark_finished")

    def finish(self, code: int) -> int:
        """See `Job`. The output of a failed job ends with its cause, unless a result needs attention."""
        leader, record, copy = self._last_leader(), self.request.record, self.request.copy
        has_failed = code not in (0, *(128 + one for one in (signal.SIGHUP, signal.SIGINT, signal.SIGTERM)))
        if record is not None:
            self._answers("end_job", lambda name: {"code": code, "leader": leader})
        if copy is None or record is None:
            if not (has_failed or (record and record.snapshot)):
                place = f"[{leader}]" if ":" in leader else leader
                say(f"the results are in {place}:{self.hosts[leader].facts['directory']}")
            return code
        answering = self._answers("modes")
        names = [name for name in dict.fromkeys([leader, *self.hosts]) if name in answering]
        retry = f"To try again, run: {self.command_for('fetch')}"
        try:
            if leader not in names:
                raise HostError(f"{leader} does not respond")
            arrived, notes = transfer.fetch(
                {name: self.hosts[name].connection for name in names}, record.id, copy.root
            )
        except (HostError, KeyboardInterrupt) as error:
            say(f"the job's files were not fetched: {str(error) or 'interrupted'}. {retry}")
            return code or 1
        if lost := [name for name in self.hosts if name not in names and not has_failed]:
            notes.append(f"any files that only {', '.join(lost)} had were not fetched. {retry}")
        for line in filter(None, [None if has_failed else arrived, *notes]):
            say(line)
        return code

    def command_for(self, action: str) -> str:
        """Returns the command line of `tfdist-ext jobs` for this job."""
        assert self.request.record is not None
        return shlex.join(["tfdist-ext", "jobs", action, self._names[0], self.request.record.id])

    def _stop(self) -> None:
        """Stops the job as Ctrl-C would, once."""
        if self._stopping.acquire(blocking=False):
            is_ignored = signal.getsignal(signal.SIGINT) is signal.SIG_IGN
            os.kill(os.getpid(), signal.SIGTERM if is_ignored else signal.SIGINT)

    def _last_leader(self) -> str:
        leader = self._first_leader()
        for kind, *members in map(str.split, self._modes.values()):
            if kind == elastic_launch.FINISHED:
                leader = next((task for task in self._placed if [str(task)] == members[:1]), leader)
        return self._placed[leader]

    def _first_leader(self) -> Task:
        return min(self._placed, key=lambda task: (task.type != "chief", task.type != "worker"))

    def _reserve_ports(self, host: RemoteHost) -> None:
        count = list(self._placed.values()).count(host.name)
        self._ports[host.name] = host.call("ports", count=count)

    def _choose_addresses(self) -> dict[str, HostError]:
        wanted = self.request.interfaces
        if len(self.hosts) == 1 and not wanted:
            self.addresses = dict.fromkeys(self.hosts, HOST)
            return {}
        untried = {
            name: network.candidates(host.facts["interfaces"], host.facts["ssh_address"], wanted)
            for name, host in self.hosts.items()
        }
        failures: dict[str, list[str]] = {name: [] for name in untried}
        while trying := {
            name: rest.pop(0) for name, rest in untried.items() if rest and name not in self.addresses
        }:
            reasons, problems = self._probe(trying)
            if problems:
                return problems
            for name, address in trying.items():
                if name in reasons:
                    failures[name].append(f"{address} {reasons[name]}")
                else:
                    self.addresses[name] = address
        for host in self.hosts.values():
            host.ask("listen", address=None)
        return {
            name: checks.no_address(failures[name], list(host.facts["interfaces"]), wanted)
            for name, host in self.hosts.items()
            if name not in self.addresses
        }

    def _probe(self, addresses: Mapping[str, str]) -> tuple[dict[str, str], dict[str, HostError]]:
        """Returns why some host cannot reach each address, and the hosts that failed meanwhile."""
        targets, reasons = {}, {}

        def listen(host: RemoteHost) -> None:
            targets[host.name] = host.call("listen", address=addresses[host.name])

        def probe(host: RemoteHost) -> None:
            for name, reason in host.call("probe", targets=targets).items():
                reasons[name] = f"from {host.name}: {reason}"

        # An address that cannot be bound yet, such as a tentative one, is only a failed candidate.
        reasons |= {name: f"({error})" for name, error in self._on_hosts(addresses, listen).items()}
        return reasons, self._on_hosts(self.hosts, probe)

    def _on_hosts(self, names: Iterable[str], function: Callable[[RemoteHost], None]) -> dict[str, HostError]:
        return on_hosts(names, lambda name: function(self.hosts[name]))

    def _answers(
        self, kind: str, arguments: Callable[[str], Mapping[str, Any]] = lambda name: {}
    ) -> dict[str, Any]:
        """Calls a method of all connected agents, and returns the results that arrive in time."""
        asked = {
            name: host.ask(kind, **arguments(name)) for name, host in self.hosts.items() if host.is_connected
        }
        concurrent.futures.wait(asked.values(), _ANSWER_SECONDS)
        return {
            name: reply.result() for name, reply in asked.items() if reply.done() and not reply.exception()
        }
