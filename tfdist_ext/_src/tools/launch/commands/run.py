"""`tfdist-ext run`: starts a command as every task of a cluster, and supervises the job."""

from __future__ import annotations

import argparse
import contextlib
import math
import pathlib
import secrets
import shutil
import signal
from collections.abc import Callable, Mapping, Sequence

from tfdist_ext._src.base.input_limits import MAX_CPUS
from tfdist_ext._src.cluster import environment as environment_lib
from tfdist_ext._src.cluster.discovery import launchers, mpirun, resolver
from tfdist_ext._src.cluster.lifecycle import elastic_launch
from tfdist_ext._src.cluster.run_records.recording.files import files_of
from tfdist_ext._src.tools.launch.commands.defaults import Default, given
from tfdist_ext._src.tools.launch.jobs import lone_training
from tfdist_ext._src.tools.launch.jobs.job import Job, Supervision
from tfdist_ext._src.tools.launch.jobs.local_hosts import LocalHosts
from tfdist_ext._src.tools.launch.jobs.local_job import LocalJob
from tfdist_ext._src.tools.launch.jobs.plan import (
    PROTECTION_NEEDS_PS,
    SETTINGS_EXCLUDE_PS,
    JobShape,
    check_tasks_of_host,
    job_shape,
)
from tfdist_ext._src.tools.launch.project.omissions import PartialDataError
from tfdist_ext._src.tools.launch.ssh import detached
from tfdist_ext._src.tools.launch.ssh import request as ssh_request
from tfdist_ext._src.tools.launch.ssh.hosts import worker_slots
from tfdist_ext._src.tools.launch.ssh.job import SshJob
from tfdist_ext._src.tools.launch.supervision.decisions import Rules
from tfdist_ext._src.tools.launch.supervision.elastic_decisions import WorkerRange
from tfdist_ext._src.tools.launch.supervision.elastic_supervisor import DEFAULT_MAX_RESTARTS
from tfdist_ext._src.tools.launch.supervision.output import say
from tfdist_ext._src.tools.launch.supervision.restarts import RestartRules
from tfdist_ext._src.tools.launch.tuning import settings_file
from tfdist_ext._src.tools.launch.tuning.settings import Settings
from tfdist_ext._src.tools.launch.tuning.settings_file import Tuned

_EPILOG = """\
Every task runs the same command with its own TF_CONFIG. Output lines are prefixed with the task name.
When a task fails, all others are stopped, and the job exits with the code of the first failure. With parameter
servers, a failed worker is restarted alone instead. Ctrl-C and SIGTERM are forwarded to all tasks. A `fit` with
checkpoints then saves. A second Ctrl-C kills the tasks, but a repeated SIGTERM leaves them --grace-seconds.
Thread counts in the environment, such as TF_NUM_INTRAOP_THREADS, are kept unless --threads is given.
Tasks authenticate with TFDIST_EXT_CLUSTER_SECRET, or with a secret generated for this job if it is not set. Between
hosts, it also protects parameter server traffic, unless --trusted-network is given.

With --max-restarts R, a group that failed is restarted as a whole, on new ports and at most R times in
total, unless the exit code was 2, 126 or 127, or the launcher received a signal. The script resumes from its own
last checkpoint; TFDIST_RESTART_COUNT holds the number of restarts so far. The final summary lists every
failure, and the exit code is that of the last attempt. A task that receives SIGTERM directly and exits with
143 was preempted, which counts as a failure.

With --elastic MIN:MAX, MAX workers train, and any further --workers are spares. A failed worker restarts alone and
rejoins while the others continue. When its --worker-restarts are used up, the job continues without it, or fails if
fewer than MIN would remain. If all workers fail, the group restarts. Workers that cannot regroup in place restart as
a group without the lost ones, but with at least MIN.

  tfdist-ext run --workers 2 -- python train.py --epochs 3
  tfdist-ext run --workers 2 --max-restarts 5 -- python train.py
  tfdist-ext run --hosts one,two:4 --copy -- python train.py
  tfdist-ext run --hosts one,two --copy --detach -- python train.py
  tfdist-ext run --elastic 2:4 -- python train.py
  tfdist-ext run --mpi --workers 4 -- python train.py
  tfdist-ext run --settings tuned.json -- python train.py
  tfdist-ext run --chief --workers 2 --ps 1 --log-dir logs -- python train.py
"""


def main(argv: Sequence[str]) -> int:
    """Runs the subcommand.

    Args:
        argv: Its flags, `--`, and the command that every task runs.

    Returns:
        The exit code of the job.
    """
    parser = _parser()
    arguments, command = parse_with_command(parser, argv)
    is_plain = not (arguments.mpi or ssh_request.has_hosts(arguments))
    return launch(
        parser, arguments, command, lone_training.variables(environment_lib.inherited()) if is_plain else {}
    )


def launch(
    parser: argparse.ArgumentParser,
    arguments: argparse.Namespace,
    command: list[str],
    variables: Mapping[str, str],
    *,
    as_one_process: bool = False,
    script: str | None = None,
) -> int:
    """Runs a job on this machine or on the hosts of `--hosts`, and returns its exit code.

    Args:
        parser: Reports invalid flags.
        arguments: The values of the flags of `add_flags`.
        command: What every task runs.
        variables: Further environment variables of every task.
        as_one_process: Whether the job's output reads like that of its leader alone.
        script: The script of `train`, whose command starts with this interpreter.
    """
    try:
        _reject_copies()
        bounds = worker_range(arguments.elastic)
        tuned = None if arguments.settings is None else settings_file.read(arguments.settings)
        slots = ssh_request.slots(arguments, tuned.settings.num_workers if tuned else 1)
        shape = _shape(arguments, bounds, tuned, slots)
        if slots is None:
            check_tasks_of_host(shape.num_tasks)
        tuned = _for_hosts(tuned, shape, slots) if tuned else None
        rules, restart_rules = _rules(arguments, bounds)
        log_dir, report_dir = (_made(arguments, path) for path in (arguments.log_dir, arguments.report))
        variables = {**_variables(arguments, report_dir), **variables}
        if (slots is None or not command) and (problem := problem_with(command)):
            raise ValueError(problem)
        supervision = Supervision(
            shape=shape, bounds=bounds, rules=rules, restart_rules=restart_rules, log_dir=log_dir,
            report_dir=report_dir, as_one_process=as_one_process,
        )  # fmt: skip
        if slots is None:
            job: Job = _local_job(arguments, command, variables, supervision, tuned)
        else:
            request = ssh_request.from_flags(arguments, slots, command, variables, script=script, tuned=tuned)
            job = SshJob(request, shape, secret_of_job(), supervision.min_workers)
    except PartialDataError as error:  # The command line is valid.
        say(str(error))
        return 2
    except (ValueError, OSError) as error:
        parser.error(str(error))
    except KeyboardInterrupt:
        return 128 + signal.SIGINT
    if arguments.detach and isinstance(job, SshJob):
        return detached.start(job, supervision)
    try:
        return supervision.run(job)
    except OSError as error:
        say(f"cannot start {command[0]!r}: {error}")
        return 126


def _local_job(
    arguments: argparse.Namespace,
    command: list[str],
    variables: Mapping[str, str],
    supervision: Supervision,
    tuned: Tuned | None,
) -> LocalHosts:
    shape, is_quiet = supervision.shape, supervision.as_one_process
    settings = _settings(tuned, shape) if tuned else None
    local = LocalJob(
        {**environment_lib.inherited(), **variables}, secret_of_job(), num_threads=arguments.threads,
        settings=settings, announce=(lambda text: None) if is_quiet else say,
    )  # fmt: skip
    job = LocalHosts(
        command, local, shape, uses_mpi=arguments.mpi or _has_tuned_mpi(settings, supervision.bounds)
    )
    if is_quiet:  # The tasks print nothing until they have imported TensorFlow.
        servers = f" and {shape.num_ps} parameter server{'s' * (shape.num_ps > 1)}" if shape.num_ps else ""
        num_workers = shape.num_workers if shape.num_ps else shape.num_trainers
        say(f"starting {num_workers} worker{'s' * (num_workers > 1)}{servers}")
    return job


def _reject_copies() -> None:
    if name := resolver.launcher_of_copies():
        raise ValueError(
            f"{name} has started this command several times, and each copy would train a separate model. To train one "
            f"model, let it start the script itself. {launchers.IF_INTENDED}"
        )
    launchers.reject_separate_copies()


def parse_with_command(
    parser: argparse.ArgumentParser, argv: Sequence[str]
) -> tuple[argparse.Namespace, list[str]]:
    """Returns the parsed flags before `--`, and the command after it."""
    own, command = _split(list(argv))
    arguments, unknown = parser.parse_known_args(own)
    if unknown:
        hint = (
            ""
            if "--" in argv
            else f" Write the command after `--`: {parser.prog} --workers 2 -- python train.py"
        )
        parser.error(f"unrecognized arguments: {' '.join(unknown)}.{hint}")
    return arguments, command


def _shape(
    arguments: argparse.Namespace,
    bounds: WorkerRange | None,
    tuned: Tuned | None,
    slots: Mapping[str, int] | None,
) -> JobShape:
    shape = job_shape(
        given(arguments.workers),
        max_workers=None if bounds is None else bounds.max_workers,
        chief=arguments.chief,
        num_ps=arguments.ps,
        evaluator=arguments.evaluator,
    )
    if arguments.protect_traffic and not shape.num_ps:
        raise ValueError(PROTECTION_NEEDS_PS)
    if tuned is not None and shape.num_ps:
        raise ValueError(SETTINGS_EXCLUDE_PS)
    if given(arguments.workers) is not None:
        return shape
    if slots is not None:
        return shape.with_trainers(max(sum(slots.values()), bounds.max_workers if bounds else 0))
    return shape.with_trainers(tuned.settings.num_workers) if tuned and bounds is None else shape


def _for_hosts(tuned: Tuned, shape: JobShape, slots: Mapping[str, int] | None) -> Tuned:
    tuned, warnings = tuned.for_hosts(len(set(worker_slots(slots or {})[: shape.num_trainers])))
    for warning in warnings:
        say(warning)
    return tuned


def _settings(tuned: Tuned, shape: JobShape) -> Settings:
    settings, warnings = tuned.on_this_host(shape.num_trainers)
    for warning in warnings:
        say(warning)
    return settings


def _has_tuned_mpi(settings: Settings | None, bounds: WorkerRange | None) -> bool:
    if settings is None or not settings.uses_mpi or environment_lib.variable(mpirun.ALL_REDUCE):
        return False
    if bounds is not None:
        say(
            "ignoring the setting `mpi`, with which elastic workers cannot regroup in place; pass --mpi to use it"
        )
    return bounds is None


def _rules(arguments: argparse.Namespace, bounds: WorkerRange | None) -> tuple[Rules, RestartRules]:
    rules = Rules(
        grace_seconds=arguments.grace_seconds,
        worker_restarts=arguments.worker_restarts,
        evaluator_timeout_seconds=arguments.evaluator_timeout_seconds,
    )
    max_restarts = given(arguments.max_restarts)
    if max_restarts is None:
        max_restarts = 0 if bounds is None else DEFAULT_MAX_RESTARTS
    return rules, RestartRules(max_restarts=max_restarts, backoff_seconds=arguments.restart_backoff_seconds)


def _variables(arguments: argparse.Namespace, report_dir: pathlib.Path | None) -> dict[str, str]:
    variables = {}
    if report_dir is not None:
        if files_of(report_dir):
            raise ValueError(
                f"--report {report_dir} has the records of another run. Use a new directory, or delete it"
            )
        variables[environment_lib.REPORT] = str(report_dir.absolute())
    if arguments.trusted_network:
        variables[environment_lib.TRUSTED_NETWORK] = "1"
    if arguments.protect_traffic:
        variables[environment_lib.PROTECT_TRAFFIC] = "1"
    if arguments.peer_timeout_seconds is not None:
        variables[environment_lib.PEER_TIMEOUT] = str(arguments.peer_timeout_seconds)
    return variables


def worker_range(text: str | None) -> WorkerRange | None:
    """Parses the value of `--elastic`, if there is one.

    Raises:
        ValueError: It is not a valid range.
    """
    return None if text is None else WorkerRange(*elastic_launch.parse_range(text, "--elastic"))


def secret_of_job() -> str:
    """Returns the cluster secret of a new job, without which other users could join it.

    Returns:
        That of the environment, or a new one.
    """
    return environment_lib.cluster_secret() or secrets.token_hex(32)


def _split(argv: list[str]) -> tuple[list[str], list[str]]:
    """Parts our flags from the command, so that flags of the script are never taken for ours."""
    if "--" not in argv:
        return argv, []
    position = argv.index("--")
    return argv[:position], argv[position + 1 :]


def problem_with(command: list[str], program: str = "tfdist-ext run") -> str | None:
    """Returns why the launcher `program` cannot start a command, or None."""
    if not command:
        return f"no command to run. Write it after `--`: {program} --workers 2 -- python train.py"
    if shutil.which(command[0]) is not None:
        return None
    if command[0].endswith(".py"):
        return f"{command[0]!r} is not executable. Try: -- python {' '.join(command)}"
    return f"the program {command[0]!r} was not found. Is it installed, and on the PATH?"


def _made(arguments: argparse.Namespace, folder: str | None) -> pathlib.Path | None:
    path = ssh_request.output_folder(arguments, folder)
    if path is not None and not arguments.detach:
        path.mkdir(parents=True, exist_ok=True)
    return path


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="tfdist-ext run",
        usage="tfdist-ext run [flags] -- COMMAND [ARGUMENTS]",
        description="Starts a command as every task of a cluster on this machine or on --hosts, and supervises it.",
        epilog=_EPILOG,
        formatter_class=argparse.RawDescriptionHelpFormatter,
        allow_abbrev=False,
    )
    add_flags(parser)
    return parser


def given_flags(arguments: argparse.Namespace) -> list[str]:
    """Returns the flags of `add_flags` that were set, and that only a launcher can apply."""
    parser = argparse.ArgumentParser()
    add_flags(parser)
    defaults = vars(parser.parse_args([]))
    values = {name: vars(arguments)[name] for name in defaults if name != "peer_timeout_seconds"}
    changed = [
        name
        for name, value in values.items()
        if (type(value), value) != (type(defaults[name]), defaults[name])
    ]
    return [f"--{name.replace('_', '-')}" for name in changed]


def add_flags(parser: argparse.ArgumentParser) -> None:
    """Adds the flags that describe a job."""
    add = parser.add_argument
    add(
        "--workers",
        type=int,
        default=Default(2),
        metavar="N",
        help="number of workers (default 2, MAX with --elastic, or the slots of --hosts)",
    )
    add("--elastic", metavar="MIN:MAX", help="continue with MIN to MAX workers while failed ones restart")
    add("--mpi", action="store_true", help='start the training tasks as MPI ranks, with all_reduce="mpi"')
    add(
        "--chief", action="store_true", help="add a chief, which also trains (with --ps, it only coordinates)"
    )
    add("--ps", type=int, default=0, metavar="N", help="number of parameter servers (default 0)")
    add("--evaluator", action="store_true", help="add an evaluator, which runs alone outside the cluster")
    add("--protect-traffic", action="store_true", help="use TLS with parameter servers even on one host")
    add("--trusted-network", action="store_true", help="allow unauthenticated traffic between the tasks")
    add(
        "--log-dir",
        metavar="DIR",
        help="also keep each task's output, in DIR/worker-0.log etc.; restarts append",
    )
    add(
        "--report",
        metavar="DIR",
        help="record timings in DIR and write DIR/report.html at the end",
    )
    add(
        "--threads",
        type=up_to(MAX_CPUS),
        metavar="N",
        help="CPU threads to divide among tasks (default: all available)",
    )
    add("--settings", metavar="FILE", help="runtime settings and default worker count from `tfdist-ext tune`")
    _add_failure_flags(parser)
    ssh_request.add_flags(parser)


def _add_failure_flags(parser: argparse.ArgumentParser) -> None:
    add = parser.add_argument
    add(
        "--worker-restarts",
        type=int,
        default=3,
        metavar="R",
        help="maximum restarts of each worker, with --ps or --elastic (default 3)",
    )
    add(
        "--max-restarts",
        type=int,
        default=Default(0),
        metavar="R",
        help=f"maximum restarts of the whole job after failures (default 0; {DEFAULT_MAX_RESTARTS} with "
        "--elastic)",
    )
    add(
        "--restart-backoff-seconds",
        type=float,
        default=1.0,
        metavar="S",
        help="seconds before the first restart, doubled up to 60 while attempts last less than ten minutes "
        "(default 1)",
    )
    add(
        "--grace-seconds",
        type=float,
        default=10.0,
        metavar="S",
        help="seconds between SIGTERM and SIGKILL (default 10)",
    )
    add(
        "--peer-timeout-seconds",
        type=_seconds,
        metavar="S",
        help="seconds to wait for an unresponsive worker (default 60 between hosts; 5 on one host or with "
        "--elastic)",
    )
    add(
        "--evaluator-timeout-seconds",
        type=float,
        default=Rules.evaluator_timeout_seconds,
        metavar="S",
        help="seconds that the evaluator may run after training (default 600)",
    )


def up_to(maximum: int, minimum: int = 1) -> Callable[[str], int]:
    """Returns the `type` of a flag whose value is a count."""

    def count(text: str) -> int:
        number = int(text)
        if number < minimum:
            raise argparse.ArgumentTypeError(f"must be at least {minimum}; received {number}")
        if number > maximum:
            raise argparse.ArgumentTypeError(f"must be at most {maximum}; received {number}")
        return number

    return count


def _seconds(text: str) -> float:
    with contextlib.suppress(ValueError):
        if 0 < float(text) < math.inf:
            return float(text)
    raise argparse.ArgumentTypeError(f"must be a positive number of seconds; received {text!r}")
