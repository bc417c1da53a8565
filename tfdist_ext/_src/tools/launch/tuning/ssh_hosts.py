"""Runs trials on the hosts of `--hosts`. Each trial is a job of the SSH launcher."""

from __future__ import annotations

import argparse
import contextlib
import dataclasses
import functools
import pathlib
from collections.abc import Iterator, Mapping

from tfdist_ext._src.tools.launch.commands.run import secret_of_job
from tfdist_ext._src.tools.launch.jobs.plan import JobShape
from tfdist_ext._src.tools.launch.ssh import checks
from tfdist_ext._src.tools.launch.ssh import request as ssh_request
from tfdist_ext._src.tools.launch.ssh.channel import Message
from tfdist_ext._src.tools.launch.ssh.connection import HostError
from tfdist_ext._src.tools.launch.ssh.hosts import worker_slots
from tfdist_ext._src.tools.launch.ssh.job import SshJob
from tfdist_ext._src.tools.launch.tuning.host import Host
from tfdist_ext._src.tools.launch.tuning.measurement import Failure
from tfdist_ext._src.tools.launch.tuning.settings import Settings
from tfdist_ext._src.tools.launch.tuning.settings_file import Tuned
from tfdist_ext._src.tools.launch.tuning.trial import PythonCommand, Worker


class SshHosts:
    """The hosts of a `tfdist-ext train` command. The first one with the fewest workers stands for all in the search.

    Args:
        flags: The parsed arguments of `train`.
        command: The command of its tasks.

    Attributes:
        slots: The workers of each host in the baseline.
        num_workers: Those of the host that stands for all, or None if the search chooses the number.
        host: Its resources, after `check`.
        processor: Its processor, after `check`.
        gpus: Its GPUs, after `check`.
        set_by_user: The settings that the flags or the environment of any host decide, after `check`.

    Raises:
        ValueError: The flags are invalid.
        OSError: A file cannot be read.
    """

    def __init__(self, flags: argparse.Namespace, command: PythonCommand):
        self._flags, self._script = flags, next(word for word in flags.command if word != "--")
        self.slots = self._slots_with(1)
        fewest = min(self.slots.values())
        is_free = (
            self._slots_with(2) == dict.fromkeys(self.slots, 2) and fewest == 1 and flags.elastic is None
        )
        self.num_workers = None if is_free else fewest
        # `train` gives the file's number of workers to each entry that has none.
        if self._slots_with(fewest) != self.slots:
            raise ValueError(
                "`tune` needs each host once, with its number of workers or without, as in --hosts one:2,two:2"
            )
        self._request(command, self.slots)

    def check(self, command: PythonCommand) -> dict[str, HostError]:
        """Prepares the hosts and reads their resources. Returns the problem of each host that is not ready."""
        with _job(self._request(command, self.slots)) as job:
            if problems := job.check():
                return problems
            found, problems = job.resources()
        if problems:
            return problems
        reference = found[min(self.slots, key=self.slots.__getitem__)]
        memory = [one["host"]["memory_bytes"] for one in found.values() if one["host"]["memory_bytes"]]
        self.host = Host(
            num_cpus=reference["host"]["num_cpus"], pinnable_cpus=tuple(reference["host"]["pinnable_cpus"]),
            memory_bytes=min(memory, default=None),
        )  # fmt: skip
        self.processor, self.gpus = reference["processor"], tuple(reference["gpus"])
        self.set_by_user = {name for one in found.values() for name in one["set_by_user"]}
        if self._flags.threads is not None:
            self.set_by_user |= {"intra_op_threads", "inter_op_threads"}
        return unequal_hosts(self.slots, found)

    def start(
        self,
        stack: contextlib.ExitStack,
        command: PythonCommand,
        settings: Settings,
        seconds: float,
        folder: pathlib.Path,
    ) -> list[Worker] | Failure:
        """Starts the workers of a trial, like `trial.start_locally`."""
        is_given = settings.num_workers == self.num_workers
        slots = self.slots if is_given else dict.fromkeys(self.slots, settings.num_workers)
        request = self._request(command, slots, folder.name, seconds)
        request = dataclasses.replace(request, tuned=Tuned(settings=settings), report_dir=folder)
        job = stack.enter_context(_job(request))
        if problems := job.check():
            return Failure(" ".join(" ".join(checks.table(problems, len(job.hosts))).split()))
        workers, names = [], worker_slots(slots)
        for task, variables in job.plan(0).items():
            workers.append(Worker(functools.partial(job, task, variables), task, names[task.index], folder))
            stack.callback(workers[-1].kill)
        return workers

    def _slots_with(self, default_slots: int) -> dict[str, int]:
        slots = ssh_request.slots(self._flags, default_slots) or {}
        return {name: count for name, count in slots.items() if count}

    def _request(
        self, command: PythonCommand, slots: Mapping[str, int], folder: str = "", seconds: float = 0.0
    ) -> ssh_request.Request:
        request = ssh_request.from_flags(
            self._flags,
            slots,
            command.probed(folder, seconds),
            command.variables,
            script=self._script,
            tuned=None,
        )
        # What a trial writes must not reach the user's runs.
        record = request.record and dataclasses.replace(
            request.record, project=f"trials/{request.record.project}", checkpoints=None, is_detached=False
        )
        return dataclasses.replace(request, record=record, origin="", checkpoints=None, report_dir=None)


@contextlib.contextmanager
def _job(request: ssh_request.Request) -> Iterator[SshJob]:
    shape = JobShape(num_workers=sum(request.slots.values()))
    with SshJob(request, shape, secret_of_job(), announce=lambda text: None) as job:
        try:
            yield job
        finally:
            for host in job.hosts.values():
                if request.record is not None and host.is_connected:
                    host.ask("remove_job", job=request.record.id, is_trial=False, keeps_contents=True)


def unequal_hosts(slots: Mapping[str, int], resources: Mapping[str, Message]) -> dict[str, HostError]:
    """Returns the hosts whose workers get other CPUs or GPUs than those of the host with the fewest workers."""

    def share(name: str) -> tuple[int, float]:
        return max(1, resources[name]["host"]["num_cpus"] // slots[name]), len(
            resources[name]["gpus"]
        ) / slots[name]

    def described(name: str) -> str:
        cpus, gpus = share(name)
        return f"{cpus} CPU{'s' * (cpus > 1)}" + (f" and {gpus:g} GPU{'s' * (gpus != 1)}" if gpus else "")

    reference = min(slots, key=slots.__getitem__)
    return {
        name: HostError(
            f"has {described(name)} per worker, but {reference} has {described(reference)}, and all workers get the "
            "same settings. Give the hosts workers in proportion to their size, as in --hosts one:1,two:2"
        )
        for name in slots
        if share(name) != share(reference)
    }
