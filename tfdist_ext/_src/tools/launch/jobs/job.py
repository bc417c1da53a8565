"""The interface of a job, wherever its tasks run, and its supervision from the start to the end."""

from __future__ import annotations

import dataclasses
import pathlib
import signal
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any, Protocol, Self

from tfdist_ext._src.cluster.specification import Task
from tfdist_ext._src.tools.launch.commands import report
from tfdist_ext._src.tools.launch.jobs.plan import JobShape
from tfdist_ext._src.tools.launch.supervision.decisions import Rules
from tfdist_ext._src.tools.launch.supervision.elastic_decisions import WorkerRange
from tfdist_ext._src.tools.launch.supervision.elastic_supervisor import ElasticSupervisor, Hosts
from tfdist_ext._src.tools.launch.supervision.output import say
from tfdist_ext._src.tools.launch.supervision.replacing import ReplacingSupervisor
from tfdist_ext._src.tools.launch.supervision.restarts import RestartRules
from tfdist_ext._src.tools.launch.supervision.supervisor import StartTask, Supervisor


class Job(Hosts, Protocol):
    """Plans and starts the tasks of a job. Its other methods are valid only inside its context."""

    def __enter__(self) -> Self: ...

    def __exit__(self, *exception: object) -> None: ...

    @property
    def command(self) -> Sequence[str] | StartTask:
        """What every task runs on this machine, or what starts the tasks elsewhere."""

    def prepare(self) -> int | None:
        """Makes the job ready to start. If it cannot, it says why, and returns the launcher's exit code."""

    def plan(self, restart_count: int) -> Mapping[Task, Mapping[str, str]]:
        """Returns the tasks of an attempt with their variables."""

    def cpus_of(self, task: Task) -> Collection[int] | None:
        """Returns the CPUs of this machine to which a task is pinned, or None."""

    def finish(self, code: int) -> int:
        """Takes the exit code of the tasks, and returns that of the launcher."""


@dataclasses.dataclass(frozen=True, kw_only=True)
class Supervision:
    """How a job is supervised; see `ElasticSupervisor` for the attributes. `report_dir` is that of `--report`."""

    shape: JobShape
    bounds: WorkerRange | None
    rules: Rules
    restart_rules: RestartRules
    log_dir: pathlib.Path | None
    report_dir: pathlib.Path | None
    as_one_process: bool

    @classmethod
    def from_plain(cls, fields: Mapping[str, Any]) -> Supervision:
        """Reverses `dataclasses.asdict`, with paths as text."""
        return cls(
            shape=JobShape(**fields["shape"]),
            bounds=fields["bounds"] and WorkerRange(**fields["bounds"]),
            rules=Rules(**fields["rules"]),
            restart_rules=RestartRules(**fields["restart_rules"]),
            log_dir=fields["log_dir"] and pathlib.Path(fields["log_dir"]),
            report_dir=fields["report_dir"] and pathlib.Path(fields["report_dir"]),
            as_one_process=fields["as_one_process"],
        )

    @property
    def min_workers(self) -> int | None:
        """The lower bound of an elastic job, or None."""
        return self.bounds.min_workers if self.bounds else None

    def run(self, job: Job, on_ready: Callable[[], object] = lambda: None) -> int:
        """Runs a job to its end, and returns the launcher's exit code.

        Raises:
            OSError: The command cannot be started on this machine.
        """
        try:
            with job:
                if (code := job.prepare()) is not None:
                    return code
                on_ready()
                code = self._supervisor(job).run()
                self._report()
                return job.finish(code)
        except KeyboardInterrupt:
            return 128 + signal.SIGINT

    def _supervisor(self, job: Job) -> Supervisor:
        options: dict[str, Any] = {
            "rules": self.rules,
            "restart_rules": self.restart_rules,
            "log_dir": self.log_dir,
            "cpus_of": job.cpus_of,
            "as_one_process": self.as_one_process,
        }
        if self.bounds is not None:
            return ElasticSupervisor(job.command, job, shape=self.shape, bounds=self.bounds, **options)
        if self.as_one_process and self.restart_rules.max_restarts and not self.shape.num_ps:
            return ReplacingSupervisor(job.command, job, shape=self.shape, **options)
        return Supervisor(job.command, job.plan, **options)

    def _report(self) -> None:
        try:
            for line in report.write(str(self.report_dir)).splitlines() if self.report_dir else ():
                say(line)
        except OSError as error:
            say(f"no report: {error}")
