"""`tfdist-ext jobs`: lists, follows, stops, fetches and removes the jobs that `--hosts` has started."""

from __future__ import annotations

import argparse
import contextlib
import pathlib
import shlex
import signal
import sys
import time
from collections.abc import Iterable, Sequence
from typing import Any

from tfdist_ext._src.base import plain_text
from tfdist_ext._src.cluster import environment
from tfdist_ext._src.tools.launch.environments.recipe import Recipe
from tfdist_ext._src.tools.launch.project import state
from tfdist_ext._src.tools.launch.ssh import checks, hosts, login, request, transfer
from tfdist_ext._src.tools.launch.ssh.channel import PROTOCOL, Message
from tfdist_ext._src.tools.launch.ssh.connection import Connection, HostError, Link, on_hosts
from tfdist_ext._src.tools.launch.supervision.children import Guard
from tfdist_ext._src.tools.launch.supervision.decisions import SAVING_SECONDS
from tfdist_ext._src.tools.launch.supervision.output import PrefixedPrinter, say

_EPILOG = """\
HOST is the first host of the job. These commands work on any machine from which ssh reaches the job's hosts.

  tfdist-ext train --hosts one,two --copy --detach --checkpoints run-1 train.py
  tfdist-ext jobs list one
  tfdist-ext jobs follow one
  tfdist-ext jobs fetch one 20270109-181500-3f9a --checkpoints
"""
_ACTIONS = {
    "list": "show the jobs of a host",
    "follow": "show a job's output until it ends, fetch its files, and exit with its code; Ctrl-C leaves it running",
    "stop": "stop a job as Ctrl-C would, so that it saves a checkpoint",
    "fetch": "bring the files that a job has written into this directory",
    "remove": "delete a job from its hosts, with its run unless a later job has continued that",
}
_SILENCE_SECONDS = 135.0
_POLL_SECONDS = 0.5
_CLOSE_SECONDS = 5.0
_KILLED = 128 + signal.SIGKILL


def main(argv: Sequence[str]) -> int:
    """Runs the subcommand, and returns its exit code."""
    arguments = (parser := _parser()).parse_args(argv)
    try:
        (host,) = hosts.parse_list(
            f"[{name}]" if (name := arguments.host).count(":") > 1 and "[" not in name else name
        )
    except ValueError:
        parser.error(f"{arguments.host!r} is not the name of one host")
    with contextlib.closing(_Agents()) as agents:
        try:
            if arguments.action == "list":
                sys.stdout.write(table(agents.call(host, "list_jobs")))
                return 0
            job = _Job(agents, host, arguments.job)
            if arguments.action == "fetch":
                return job.fetch(with_checkpoints=arguments.checkpoints)
            if arguments.action == "remove":
                return job.remove(force=arguments.force)
            return job.follow() if arguments.action == "follow" else job.stop()
        except HostError as error:
            say(str(error))
            return checks.exit_code({host: error})
        except KeyboardInterrupt:
            return 128 + signal.SIGINT


def status_of(job: Message) -> str:
    """Describes an item of `HostFiles.list_jobs`.

    Example:
        >>> [status_of({"is_running": False, **end}) for end in ({"code": 0}, {"code": 130}, {"code": 3}, {})]
        ['finished', 'stopped', 'failed (3)', 'interrupted']
    """
    if job["is_running"] or "code" not in job:
        return "running" if job["is_running"] else "interrupted"
    if not _has_started(job):
        return "not started"
    if job["code"] - 128 in (signal.SIGHUP, signal.SIGINT, signal.SIGTERM):
        return "stopped"
    return f"failed ({job['code']})" if job["code"] else "finished"


def table(jobs: Iterable[Message]) -> str:
    """Lists jobs, one on each line."""
    rows = [["ID", "STATE", "HOSTS", "PROJECT", "CHECKPOINTS", "COMMAND"]]
    for job in jobs:
        record = job["record"]
        cells = [
            ",".join(record["hosts"]),
            record["project"],
            record["checkpoints"] or "-",
            record["command"],
        ]
        rows.append(
            [record["id"], status_of(job), *(one if one.isprintable() else repr(one) for one in cells)]
        )
    return "".join(f"{line}\n" for line in plain_text.table(rows))


def _has_started(job: Message) -> bool:
    return job.get("leader", "") is not None


class _Agents:
    """Connections to hosts, which are opened when they are first needed."""

    def __init__(self) -> None:
        self._guard, self._connections = Guard(), dict[str, Connection]()

    def connection(self, host: str) -> Connection:
        def greet(link: Link) -> None:
            seconds = [environment.start_timeout_seconds(login.CONNECT_SECONDS)]
            connection = Connection(link, timeout_seconds=lambda: seconds[-1])
            facts = connection.call("describe", timeout_seconds=_SILENCE_SECONDS, marker=None, replaces=None)
            if facts["protocols"][0] != PROTOCOL:
                connection.close()
                raise HostError("has another release of tfdist_ext")
            seconds.append(_SILENCE_SECONDS)
            self._connections[host] = connection

        if host not in self._connections:
            pythons = [state.LATEST_PYTHON, login.as_word(sys.executable)]
            login.start_agent(host, pythons, self._guard, greet, recipe=Recipe)
        return self._connections[host]

    def call(self, host: str, kind: str, **arguments: object) -> Any:
        try:
            return self.connection(host).call(kind, **arguments)
        except HostError as error:
            raise type(error)(f"{host}: {error}") from None

    def close(self) -> None:
        for connection in self._connections.values():
            connection.close()
        for connection in self._connections.values():
            connection.wait(_CLOSE_SECONDS)
        self._guard.close()


class _Job:
    """One job, as its first host knows it. Each public method returns an exit code, or raises `HostError`."""

    def __init__(self, agents: _Agents, host: str, job: str | None):
        self._agents, self._host = agents, host
        if not (found := agents.call(host, "list_jobs", job=job)):
            raise HostError(f"{host} has no jobs")
        here = request.project_of(pathlib.Path.cwd())
        self._state = max(found[::-1], key=lambda one: (one["record"]["project"] == here, _has_started(one)))
        self._record, self._id = self._state["record"], self._state["record"]["id"]
        if job is None:
            say(f"using job {self._id} of {self._record['project']}: {self._record['command']}")

    def follow(self) -> int:
        if not self._record["is_detached"] or self._state["host"] != self._record["hosts"][0]:
            place = (
                f"on {self._record['hosts'][0]}"
                if self._record["is_detached"]
                else "in its launcher's terminal"
            )
            say(f"the output of job {self._id} is {place}")
        printer, position = PrefixedPrinter(sys.stdout.buffer), 0
        while not printer.has_lost_reader:
            is_running = self._is_running()
            while data := self._agents.connection(self._host).call(
                "read_output", job=self._id, start=position
            ):
                printer.write_bytes(data)
                position += len(data)
            if not is_running:
                code = int(self._state.get("code", _KILLED))
                if "code" not in self._state:
                    say(f"job {self._id} was interrupted. To continue from its checkpoints, start it again")
                problem = self.fetch(with_checkpoints=False) if self._record["snapshot"] else 0
                return code or problem
            time.sleep(_POLL_SECONDS)
        return 128 + signal.SIGPIPE

    def stop(self) -> int:
        if self._state["is_running"]:
            self._agents.call(self._host, "stop_job", job=self._id)
            say(f"stopping job {self._id}")
        deadline = time.monotonic() + SAVING_SECONDS + _SILENCE_SECONDS
        while self._is_running():
            if time.monotonic() > deadline:
                raise HostError(f"job {self._id} has not stopped. End its processes on {self._host}")
            time.sleep(_POLL_SECONDS)
        say(f"job {self._id} has ended: {status_of(self._state)}")
        return 0

    def fetch(self, *, with_checkpoints: bool) -> int:
        if self._state["is_running"]:
            raise HostError(
                f"job {self._id} is running. Wait for it with `tfdist-ext jobs follow`, or stop it"
            )
        if not self._record["snapshot"]:
            raise HostError(
                f"job {self._id} ran without --copy, so its files are in the hosts' own directory"
            )
        connections, problems = self._connect()
        if (leader := self._names()[0]) in problems:
            raise type(problems[leader])(f"{leader}: {problems[leader]}")
        arrived, notes = transfer.fetch(
            connections, self._id, pathlib.Path.cwd(), with_checkpoints=with_checkpoints
        )
        for line in (
            filter(None, [arrived, *notes]) if arrived or notes else ["there are no new files to fetch"]
        ):
            say(line)
        return self._report(problems, "any files that only it has were not fetched")

    def remove(self, *, force: bool) -> int:
        connections, problems = self._connect()
        for host in connections:
            if (losses := self._agents.call(host, "remove_job", job=self._id, is_trial=True)) and not force:
                command = shlex.join(["tfdist-ext", "jobs", "remove", self._host, self._id, "--force"])
                raise HostError(
                    f"this would delete {' and '.join(losses)} on {host}. To do so, run: {command}"
                )
        # The first host comes last, because it names the others.
        for host in sorted(connections, key=lambda host: host == self._host):
            self._agents.call(host, "remove_job", job=self._id, is_trial=False)
        say(f"removed job {self._id} from {', '.join(connections)}")
        return self._report(problems, "it still has the job")

    def _is_running(self) -> bool:
        (self._state,) = self._agents.call(self._host, "list_jobs", job=self._id)
        return bool(self._state["is_running"])

    def _names(self) -> list[str]:
        """Returns the job's hosts, the leader's first. This machine may have another name for the one it was given."""
        names = dict.fromkeys([self._state.get("leader") or self._record["hosts"][0], *self._record["hosts"]])
        return [self._host if name == self._state["host"] else name for name in names]

    def _connect(self) -> tuple[dict[str, Connection], dict[str, HostError]]:
        problems = on_hosts(set(self._names()), self._agents.connection)
        return {
            name: self._agents.connection(name) for name in self._names() if name not in problems
        }, problems

    def _report(self, problems: dict[str, HostError], consequence: str) -> int:
        for host, problem in problems.items():
            say(f"cannot reach {host}, so {consequence}: {problem}")
        return checks.exit_code(problems) if problems else 0


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="tfdist-ext jobs",
        description="Manages the jobs that were started with --hosts, and --copy or --detach.",
        epilog=_EPILOG,
        formatter_class=argparse.RawDescriptionHelpFormatter,
        allow_abbrev=False,
    )
    actions = parser.add_subparsers(dest="action", required=True, metavar="ACTION")
    for name, text in _ACTIONS.items():
        add = actions.add_parser(name, help=text, description=text, allow_abbrev=False).add_argument
        add("host", metavar="HOST", help="the first host of the job")
        if name in ("follow", "fetch"):
            add(
                "job",
                metavar="ID",
                nargs="?",
                help="the job (default: this directory's latest, or else the host's)",
            )
        elif name != "list":
            add("job", metavar="ID", help="the job")
        if name == "fetch":
            add("--checkpoints", action="store_true", help="also fetch the checkpoints")
        if name == "remove":
            add(
                "--force",
                action="store_true",
                help="also delete checkpoints, and files that were not fetched",
            )
    return parser
