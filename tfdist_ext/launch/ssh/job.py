"""Checks the hosts of a job, and plans and starts its tasks on them for the supervisor."""

from __future__ import annotations

import collections
import concurrent.futures
import contextlib
import dataclasses
import itertools
import threading
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

from tfdist_ext.cluster import Task, elastic_launch
from tfdist_ext.launch.plan import HOST, JobShape, cluster_variables, tasks_with_address
from tfdist_ext.launch.ssh import checks, hosts, network, snapshot
from tfdist_ext.launch.ssh.channel import Message
from tfdist_ext.launch.ssh.connection import HostError
from tfdist_ext.launch.ssh.remote_host import RemoteHost
from tfdist_ext.launch.ssh.remote_task import RemoteTask
from tfdist_ext.launch.ssh.request import Request
from tfdist_ext.launch.supervision.children import Guard
from tfdist_ext.launch.supervision.output import say

# While the job runs, the supervisor waits only this long for a host, and then uses its last answer.
_ANSWER_SECONDS = 5.0
_CLOSE_SECONDS = 10.0


class SshJob:
    """The hosts of a job. It is the supervisor's `StartTask`, and the `Hosts` of an elastic job.

    Args:
        request: What to run.
        shape: All tasks.
        secret: The cluster secret.
        min_workers: The lower bound of an elastic job, or None.
        announce: Receives a message with the hosts of the tasks.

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
    ):
        self._announce = announce
        self._request, self._shape, self._secret, self._min_workers = request, shape, secret, min_workers
        self._placed = self._first_placed = hosts.place(shape, request.slots)
        self._slots = hosts.worker_slots(request.slots)[: shape.num_trainers]
        self._addresses: dict[str, str] = {}
        self._ports: dict[str, list[int]] = {}
        self._modes: dict[Task, str] = {}
        self._numbers, self._started_at = itertools.count(), time.monotonic()

    def __enter__(self) -> SshJob:
        self._guard = Guard()
        self._hosts = {
            name: RemoteHost(name, self._request, self._guard, self._slots.count(name))
            for name in self._request.slots
            if name in self._placed.values()
        }
        return self

    def __exit__(self, *exception: object) -> None:
        for host in self._hosts.values():
            host.close()
        deadline = time.monotonic() + _CLOSE_SECONDS
        for host in self._hosts.values():
            host.wait(max(0.0, deadline - time.monotonic()))
        self._guard.close()

    def check(self) -> dict[str, HostError]:
        """Prepares all hosts at once, and returns the problem of each that is not ready."""
        copy = self._request.copy
        with contextlib.nullcontext() if copy is None else snapshot.marker(copy.root) as marker:
            problems = self._on_hosts(self._hosts, lambda host: host.connect(marker))
        connected = [name for name in self._hosts if name not in problems]
        problems |= self._on_hosts(connected, RemoteHost.prepare)
        # The chief takes the checkpoints from any host. Elastic workers keep no copy.
        sources = connected if self._shape.num_ps or self._min_workers is None else []
        is_held = any(self._hosts[name].facts.get("has_checkpoints") for name in sources)
        if (leader := self._placed[self._first_leader()]) not in problems and not is_held:
            problems |= self._on_hosts(
                [leader], lambda host: checks.check_leader(leader, host.facts, self._request)
            )
        problems |= checks.version_problems({name: self._hosts[name].facts for name in connected})
        problems = problems or self._choose_addresses() or self._on_hosts(self._hosts, self._reserve_ports)
        copied = collections.defaultdict(list)
        for name, host in self._hosts.items():
            copied[host.facts.get("copied")].append(name)
        for what, names in copied.items():
            if what:
                say(f"copied {what} to {', '.join(names)}")
        return {name: problems[name] for name in self._hosts if name in problems}

    def resources(self) -> tuple[dict[str, Message], dict[str, HostError]]:
        """Returns `Agent.resources` of each host after `check`, and the problems of those that fail."""
        found: dict[str, Message] = {}
        return found, self._on_hosts(
            self._hosts, lambda host: found.update({host.name: host.call("resources")})
        )

    @property
    def num_hosts(self) -> int:
        """The number of hosts that have tasks."""
        return len(self._hosts)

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
            self._shape, [next(ports[name]) for name in names], [self._addresses[name] for name in names],
            self._secret, restart_count,
        )  # fmt: skip

    def __call__(self, task: Task, environment: Mapping[str, str], **connections: Any) -> RemoteTask:
        """Starts a task; see `StartTask`."""
        name, started = self._placed[task], RemoteTask(next(self._numbers), str(task), **connections)
        announces = self._min_workers is not None and not self._shape.num_ps and task.type != "evaluator"
        self._hosts[name].start(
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
        assert self._min_workers is not None
        is_down = [not self._hosts[name].is_connected for name in self._slots]
        suspects = {self._placed[task] for task in lost}
        count = min(shape.num_trainers, max(self._min_workers, is_down.count(False)))
        # The first host has the checkpoints, unless the directory is shared.
        ranked = sorted(
            range(len(self._slots)),
            key=lambda slot: (is_down[slot], slot > 0 and self._slots[slot] in suspects),
        )
        self._shape = shape.with_trainers(count)
        workers = [self._slots[slot] for slot in sorted(ranked[:count])]
        placed = hosts.place(self._shape, self._request.slots, workers)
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
        for host in self._hosts.values():
            host.ask("mark_finished")

    def results(self) -> str:
        """Returns where the leader has run, as `HOST:DIRECTORY`."""
        leader = self._first_leader()
        for kind, *members in map(str.split, self._modes.values()):
            if kind == elastic_launch.FINISHED:
                leader = next((task for task in self._placed if [str(task)] == members[:1]), leader)
        host = self._hosts[self._placed[leader]]
        return f"{f'[{host.name}]' if ':' in host.name else host.name}:{host.facts['directory']}"

    def _first_leader(self) -> Task:
        return min(self._placed, key=lambda task: (task.type != "chief", task.type != "worker"))

    def _reserve_ports(self, host: RemoteHost) -> None:
        count = list(self._placed.values()).count(host.name)
        self._ports[host.name] = host.call("ports", count=count)

    def _choose_addresses(self) -> dict[str, HostError]:
        wanted = self._request.interfaces
        if len(self._hosts) == 1 and not wanted:
            self._addresses = dict.fromkeys(self._hosts, HOST)
            return {}
        untried = {
            name: network.candidates(host.facts["interfaces"], host.facts["ssh_address"], wanted)
            for name, host in self._hosts.items()
        }
        failures: dict[str, list[str]] = {name: [] for name in untried}
        while trying := {
            name: rest.pop(0) for name, rest in untried.items() if rest and name not in self._addresses
        }:
            reasons, problems = self._probe(trying)
            if problems:
                return problems
            for name, address in trying.items():
                if name in reasons:
                    failures[name].append(f"{address} {reasons[name]}")
                else:
                    self._addresses[name] = address
        for host in self._hosts.values():
            host.ask("listen", address=None)
        return {
            name: checks.no_address(failures[name], list(host.facts["interfaces"]), wanted)
            for name, host in self._hosts.items()
            if name not in self._addresses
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
        return reasons, self._on_hosts(self._hosts, probe)

    def _on_hosts(self, names: Iterable[str], function: Callable[[RemoteHost], None]) -> dict[str, HostError]:
        """Calls a function for several hosts at once, and returns their problems. Ctrl-C interrupts the wait."""
        errors: dict[str, BaseException] = {}

        def call(name: str) -> None:
            try:
                function(self._hosts[name])
            except Exception as error:
                errors[name] = error

        threads = [threading.Thread(target=call, args=(name,), daemon=True) for name in names]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        for error in errors.values():
            if not isinstance(error, HostError):
                raise error
        return {name: error for name, error in errors.items() if isinstance(error, HostError)}

    def _answers(
        self, kind: str, arguments: Callable[[str], Mapping[str, Any]] = lambda name: {}
    ) -> dict[str, Any]:
        """Calls a method of all connected agents, and returns the results that arrive in time."""
        asked = {
            name: host.ask(kind, **arguments(name)) for name, host in self._hosts.items() if host.is_connected
        }
        concurrent.futures.wait(asked.values(), _ANSWER_SECONDS)
        return {
            name: reply.result() for name, reply in asked.items() if reply.done() and not reply.exception()
        }
