"""`tfdist-ext run`: how do I start my script on a local cluster?"""

from __future__ import annotations

import argparse
import contextlib
import functools
import pathlib
import secrets
import shutil
import tempfile
from collections.abc import Mapping, Sequence

from tfdist_ext.cluster import elastic_launch, launchers, mpirun, slurm
from tfdist_ext.cluster import environment as environment_lib
from tfdist_ext.launch import lone_training, machine, report
from tfdist_ext.launch.defaults import Default, given
from tfdist_ext.launch.local_hosts import LocalHosts
from tfdist_ext.launch.local_job import LocalJob
from tfdist_ext.launch.mpi import LocalMpi
from tfdist_ext.launch.plan import PROTECTION_NEEDS_PS, SETTINGS_EXCLUDE_PS, JobShape, job_shape
from tfdist_ext.launch.supervision.decisions import Rules
from tfdist_ext.launch.supervision.elastic_decisions import WorkerRange
from tfdist_ext.launch.supervision.elastic_supervisor import DEFAULT_MAX_RESTARTS, ElasticSupervisor
from tfdist_ext.launch.supervision.output import say
from tfdist_ext.launch.supervision.restarts import RestartRules
from tfdist_ext.launch.supervision.supervisor import Supervisor
from tfdist_ext.launch.tuning import settings_file
from tfdist_ext.launch.tuning.host import this_host
from tfdist_ext.launch.tuning.settings import Settings
from tfdist_ext.run_records.recording.files import files_of

_EPILOG = """\
Every task runs the same command with its own TF_CONFIG. Output lines are prefixed with the task name.
When a task fails, all others are stopped, and the job exits with the code of the first failure. With parameter
servers, a failed worker is restarted alone instead. Ctrl-C and SIGTERM are forwarded to all tasks. A second Ctrl-C
kills them, but a repeated SIGTERM leaves them --grace-seconds to save.
Thread counts in the environment, such as TF_NUM_INTRAOP_THREADS, are kept unless --threads is given.
Tasks authenticate with TFDIST_EXT_CLUSTER_SECRET, or with a secret generated for this job if it is not set. The secret
protects parameter server traffic only with --protect-traffic.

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
    variables = {} if arguments.mpi else lone_training.variables(environment_lib.inherited())
    return launch(parser, arguments, command, variables)


def launch(
    parser: argparse.ArgumentParser,
    arguments: argparse.Namespace,
    command: list[str],
    variables: Mapping[str, str],
    *,
    as_one_process: bool = False,
) -> int:
    """Runs a local job, and returns its exit code.

    Args:
        parser: Reports invalid flags.
        arguments: The values of the flags of `add_flags`.
        command: What every task runs.
        variables: Further environment variables of every task.
        as_one_process: Whether the job's output reads like that of its leader alone.
    """
    try:
        bounds = worker_range(arguments.elastic)
        shape, settings = _shape_and_settings(arguments, bounds)
        rules, restart_rules = _rules(arguments, bounds)
        log_dir, report_dir = _made(arguments.log_dir), _made(arguments.report)
        inherited = {**_environment(report_dir, arguments.protect_traffic), **variables}
    except (ValueError, OSError) as error:
        parser.error(str(error))
    if problem := problem_with(command):
        parser.error(problem)
    _warn_of_copies()
    announce = (lambda text: None) if as_one_process else say
    job = LocalJob(
        inherited, secret_of_job(), num_threads=arguments.threads, settings=settings, announce=announce
    )
    uses_mpi = arguments.mpi or _has_tuned_mpi(settings, bounds)
    try:
        mpi = LocalMpi(command, job.plan, shape) if uses_mpi else None
    except ValueError as error:
        parser.error(str(error))
    if as_one_process:  # The tasks print nothing until they have imported TensorFlow.
        servers = f" and {shape.num_ps} parameter server{'s' * (shape.num_ps > 1)}" if shape.num_ps else ""
        num_workers = shape.num_workers if shape.num_ps else shape.num_trainers
        say(f"starting {num_workers} worker{'s' * (num_workers > 1)}{servers}")
    started, plan = (mpi.command, mpi.plan) if mpi else (command, job.plan)
    try:
        with mpi or contextlib.nullcontext(), contextlib.ExitStack() as stack:
            if bounds is None:
                code = Supervisor(
                    started, functools.partial(plan, shape), rules=rules, restart_rules=restart_rules,
                    log_dir=log_dir, cpus_of=job.cpus_of, as_one_process=as_one_process,
                ).run()  # fmt: skip
            else:
                folder = stack.enter_context(tempfile.TemporaryDirectory(prefix="tfdist_ext-"))
                code = ElasticSupervisor(
                    started, LocalHosts(plan, pathlib.Path(folder)), shape=shape, bounds=bounds, rules=rules,
                    restart_rules=restart_rules, log_dir=log_dir, cpus_of=job.cpus_of, as_one_process=as_one_process,
                ).run()  # fmt: skip
    except OSError as error:
        say(f"cannot start {command[0]!r}: {error}")
        return 126
    if report_dir is not None:
        _report(report_dir)
    return code


def _warn_of_copies() -> None:
    launch = launchers.several_ranks()
    if (launch is not None and launch.min_size > 1) or slurm.is_several_tasks():
        say(
            f"{launch.launcher.name if launch else 'srun'} has started this command several times, and each copy "
            f"trains a separate model. To train one model, let it start the script itself. {launchers.IF_INTENDED}"
        )
    elif warning := launchers.separate_copies():
        say(warning)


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


def _shape_and_settings(
    arguments: argparse.Namespace, bounds: WorkerRange | None
) -> tuple[JobShape, Settings | None]:
    shape = job_shape(
        given(arguments.workers),
        max_workers=None if bounds is None else bounds.max_workers,
        chief=arguments.chief,
        num_ps=arguments.ps,
        evaluator=arguments.evaluator,
    )
    if arguments.protect_traffic and not shape.num_ps:
        raise ValueError(PROTECTION_NEEDS_PS)
    if arguments.settings is None:
        return shape, None
    if shape.num_ps:
        raise ValueError(SETTINGS_EXCLUDE_PS)
    tuned = settings_file.read(arguments.settings)
    if given(arguments.workers) is None and bounds is None:
        shape = shape.with_trainers(tuned.settings.num_workers)
    settings, warnings = tuned.adapted(shape.num_trainers, this_host().num_cpus)
    if tuned.processor not in (None, machine.processor()):
        warnings.append(
            f"the settings were tuned on another processor ({tuned.processor}), and may be slower here"
        )
    for warning in warnings:
        say(warning)
    return shape, settings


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


def _environment(report_dir: pathlib.Path | None, protect_traffic: bool) -> dict[str, str]:
    variables = environment_lib.inherited()
    if report_dir is not None:
        if files_of(report_dir):
            raise ValueError(
                f"--report {report_dir} has the records of another run. Use a new directory, or delete it"
            )
        variables[environment_lib.REPORT] = str(report_dir.absolute())
    if protect_traffic:
        variables[environment_lib.PROTECT_TRAFFIC] = "1"
    return variables


def worker_range(text: str | None) -> WorkerRange | None:
    """Parses the value of `--elastic`, if there is one.

    Raises:
        ValueError: It is not a valid range.
    """
    return None if text is None else WorkerRange(*elastic_launch.parse_range(text, "--elastic"))


def secret_of_job() -> str:
    """Returns the cluster secret of a local job, without which any user of this host could join it.

    Returns:
        That of the environment, or a new one.
    """
    return environment_lib.cluster_secret() or secrets.token_hex(32)


def _report(directory: pathlib.Path) -> None:
    try:
        for line in report.write(str(directory)).splitlines():
            say(line)
    except OSError as error:
        say(f"no report: {error}")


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


def _made(log_dir: str | None) -> pathlib.Path | None:
    if log_dir is None:
        return None
    path = pathlib.Path(log_dir)
    path.mkdir(parents=True, exist_ok=True)
    return path


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="tfdist-ext run",
        usage="tfdist-ext run [flags] -- COMMAND [ARGUMENTS]",
        description="Starts a command as every task of a cluster on this machine, and supervises it.",
        epilog=_EPILOG,
        formatter_class=argparse.RawDescriptionHelpFormatter,
        allow_abbrev=False,
    )
    add_flags(parser)
    return parser


def given_flags(arguments: argparse.Namespace) -> list[str]:
    """Returns the flags of `add_flags` that were set."""
    parser = argparse.ArgumentParser()
    add_flags(parser)
    defaults = vars(parser.parse_args([]))
    values = {name: vars(arguments)[name] for name in defaults}
    changed = [
        name
        for name, value in values.items()
        if (type(value), value) != (type(defaults[name]), defaults[name])
    ]
    return [f"--{name.replace('_', '-')}" for name in changed]


def add_flags(parser: argparse.ArgumentParser) -> None:
    """Adds the flags that describe a local job."""
    add = parser.add_argument
    add(
        "--workers",
        type=int,
        default=Default(2),
        metavar="N",
        help="tasks of type worker (default 2, or MAX with --elastic)",
    )
    add("--elastic", metavar="MIN:MAX", help="continue with MIN to MAX workers while failed ones restart")
    add("--mpi", action="store_true", help='start the training tasks as MPI ranks, with all_reduce="mpi"')
    add("--chief", action="store_true", help="add a chief, which trains (or, with ps, coordinates)")
    add("--ps", type=int, default=0, metavar="N", help="parameter server tasks (default 0)")
    add("--evaluator", action="store_true", help="add an evaluator, which runs alone outside the cluster")
    add("--protect-traffic", action="store_true", help="authenticate and encrypt parameter server traffic")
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
        type=positive,
        metavar="N",
        help="CPU threads to divide among tasks (default: all available)",
    )
    add("--settings", metavar="FILE", help="runtime settings and default worker count from `tfdist-ext tune`")
    _add_failure_flags(parser)


def _add_failure_flags(parser: argparse.ArgumentParser) -> None:
    add = parser.add_argument
    add(
        "--worker-restarts",
        type=int,
        default=3,
        metavar="R",
        help="restarts of each worker with ps or --elastic (default 3)",
    )
    add(
        "--max-restarts",
        type=int,
        default=Default(0),
        metavar="R",
        help=f"restarts of the whole group in total, after a failure (default 0; elastic {DEFAULT_MAX_RESTARTS})",
    )
    add(
        "--restart-backoff-seconds",
        type=float,
        default=1.0,
        metavar="S",
        help="delay before the first restart, doubled for each further one up to 60 (default 1)",
    )
    add(
        "--grace-seconds",
        type=float,
        default=10.0,
        metavar="S",
        help="seconds between SIGTERM and SIGKILL (default 10)",
    )
    add(
        "--evaluator-timeout-seconds",
        type=float,
        default=Rules.evaluator_timeout_seconds,
        metavar="S",
        help="seconds that the evaluator may run after training (default 600)",
    )


def positive(text: str) -> int:
    """Parses the value of a flag that must be at least 1."""
    number = int(text)
    if number < 1:
        raise argparse.ArgumentTypeError(f"must be at least 1; received {number}")
    return number
