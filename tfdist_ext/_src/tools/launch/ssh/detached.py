"""Moves the supervision of a job to its first host, so that the job outlives its launcher.

The launcher prepares the hosts as for any job. Each agent then starts a successor in a session of its own, which
accepts one connection. The first host also starts the supervisor, which connects to them. All exit with the job.
"""

from __future__ import annotations

import dataclasses
import functools
import json
import os
import pathlib
import secrets
import signal
import sys

from tfdist_ext._src.cluster.run_records.recording.files import files_of
from tfdist_ext._src.tools.launch.jobs.job import Supervision
from tfdist_ext._src.tools.launch.project.records import JobFolder
from tfdist_ext._src.tools.launch.ssh import checks
from tfdist_ext._src.tools.launch.ssh.connection import on_hosts
from tfdist_ext._src.tools.launch.ssh.job import SshJob
from tfdist_ext._src.tools.launch.ssh.request import Request
from tfdist_ext._src.tools.launch.ssh.tls_link import TlsLink
from tfdist_ext._src.tools.launch.supervision.output import say


def start(job: SshJob, supervision: Supervision) -> int:
    """Starts a job, and returns the launcher's exit code once the first host supervises it."""
    try:
        return _hand_over(job, supervision)
    except KeyboardInterrupt:
        return 128 + signal.SIGINT


def _hand_over(job: SshJob, supervision: Supervision) -> int:
    with job:
        if (code := job.prepare()) is not None:
            return code
        key, first, ports = secrets.token_hex(32), next(iter(job.hosts)), {}

        def start_successor(name: str) -> None:
            address = job.addresses[name]
            ports[name] = address, job.hosts[name].call("start_successor", address=address, secret=key)

        problems = on_hosts(job.hosts, start_successor)
        plan = {
            "request": job.request.for_supervisor(),
            "supervision": dataclasses.asdict(supervision),
            "secret": job.secret,
            "key": key,
            "agents": ports,
        }
        # Paths become text.
        data = json.dumps(plan, default=os.fspath).encode()
        problems = problems or on_hosts(
            [first], lambda name: job.hosts[name].call("start_supervisor", data=data)
        )
    if problems:
        return checks.report(problems, len(job.hosts))
    assert job.request.record is not None
    say(f"job {job.request.record.id} runs on its own. To see its output and fetch its files, run:")
    say(f"  {job.command_for('follow')}")
    return 0


def main() -> None:
    """Supervises the job that standard input describes. Standard output and standard error go to its log."""
    plan = json.load(sys.stdin)
    with open(os.devnull) as nowhere:
        os.dup2(nowhere.fileno(), 0)
    signal.signal(signal.SIGINT, signal.default_int_handler)
    request, supervision = Request.from_plain(plan["request"]), Supervision.from_plain(plan["supervision"])
    assert request.record is not None
    (folder := JobFolder(request.record.id)).hold()
    if supervision.report_dir is not None and files_of(supervision.report_dir):
        sys.exit(
            f"--report {supervision.report_dir} has the records of another run there. Use a new directory"
        )
    for path in filter(None, (supervision.log_dir, supervision.report_dir)):
        pathlib.Path(path).mkdir(parents=True, exist_ok=True)
    links = {
        name: functools.partial(TlsLink.connect, address, port, plan["key"])
        for name, (address, port) in plan["agents"].items()
    }
    job = SshJob(request, supervision.shape, plan["secret"], supervision.min_workers, links=links)
    code = supervision.run(job, on_ready=folder.supervised.touch)
    if not folder.outcome:  # This host's agent was lost.
        folder.end(code, folder.host)
    sys.exit(code)
