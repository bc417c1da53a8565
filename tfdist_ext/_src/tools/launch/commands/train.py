"""`tfdist-ext train`: distributes a script that was written for one process.

On its own, the command starts the tasks, each of which runs it again. In a cluster, it is one task.
"""

from __future__ import annotations

import argparse
import hashlib
import json
import os
import pathlib
import secrets
import sys
import traceback
from collections.abc import Sequence

from tfdist_ext._src.base import errors
from tfdist_ext._src.cluster import environment, remedies
from tfdist_ext._src.cluster.discovery.resolver import from_environment, is_one_task
from tfdist_ext._src.cluster.host import gpu_hardware
from tfdist_ext._src.cluster.host.tpu_chips import check_one_process, find_tpu, hide_tpu
from tfdist_ext._src.cluster.lifecycle import elastic_launch, task_exit
from tfdist_ext._src.cluster.specification import ClusterSpecification
from tfdist_ext._src.synchronous.pacing import request as share_requests
from tfdist_ext._src.tools.launch.checks import installation
from tfdist_ext._src.tools.launch.commands import run, train_flags
from tfdist_ext._src.tools.launch.commands.defaults import given
from tfdist_ext._src.tools.launch.forks.servers import TASK_ARGUMENTS
from tfdist_ext._src.tools.launch.ssh import request as ssh_request
from tfdist_ext._src.tools.launch.supervision.output import say
from tfdist_ext._src.tools.scripts import modules
from tfdist_ext._src.tools.scripts.output import show_once
from tfdist_ext._src.tools.scripts.request import Request
from tfdist_ext._src.tools.scripts.source import Script

_EPILOG = """\
Flags before the script belong to this command, and those after it to the script. Models that the script creates are
trained by all workers together. Outside fit, evaluate and predict, the leader runs the script's code first, and the
other workers repeat it. Under TF_CONFIG, srun or mpirun, this command is one task and takes only the script options.

  tfdist-ext train train.py --epochs 3
  tfdist-ext train --workers 4 --checkpoints run-1 --max-restarts 3 train.py
  tfdist-ext train --hosts one,two:4 --copy train.py
  tfdist-ext train --hosts one,two --copy --include data --detach -m package.train
  tfdist-ext train --workers 4 --ps 2 --update-policy bounded-staleness:8 train.py
  tfdist-ext manifest slurm --workers 8 -- tfdist-ext train --checkpoints /shared/run-1 train.py
"""
_TASK = (sys.executable, *TASK_ARGUMENTS)
# With Python's random hashes, each worker would iterate over a set of strings in another order.
_HASH_SEED = "PYTHONHASHSEED"
_SHARD_FLAGS = ("--shard-optimizer", "--shard-weights", "--shard-tables")
_JOB_FLAGS = ("--workers", "--ps", "--chief", "--elastic", "--mpi", "--settings", "--protect-traffic")
_FOR_CPUS = "To train on CPUs instead, add --no-tpu."
_FOR_PODS = (
    "For the whole pod, set TPU_NAME to its name and TPU_LOAD_LIBRARY=0, and run the command on one host with "
    "--no-match-single-device."
)


def main(argv: Sequence[str]) -> int:
    """Runs the subcommand.

    Args:
        argv: Its flags, the script, and the script's arguments.

    Returns:
        The exit code. In a task, the script's exception or `SystemExit` passes through instead.
    """
    parser = _parser()
    arguments = parser.parse_args(argv)
    if arguments.command[:1] == ["--"]:
        del arguments.command[0]
    try:
        script = _read(parser, arguments)
    except SyntaxError as error:
        traceback.print_exception(error, limit=0)
        return 1
    if arguments.no_tpu:
        hide_tpu()
    if not is_one_task(certainly=bool(run.given_flags(arguments))):
        return _start_tasks(parser, arguments, argv, script)
    if arguments.drawn_seed is None and (flags := run.given_flags(arguments)):
        parser.error(
            f"{flags[0]} applies only to local tasks, but TF_CONFIG, srun or mpirun makes this process one task of a "
            "cluster. Remove the flag, or unset TF_CONFIG"
        )
    if arguments.peer_timeout_seconds is not None:
        environment.set_variable(environment.PEER_TIMEOUT, str(arguments.peer_timeout_seconds))
    if not _has_hash_seed():
        os.execve(sys.executable, [*_TASK, *argv], {**environment.inherited(), _HASH_SEED: "0"})
    return _run_task(parser, arguments, script)


def _read(parser: argparse.ArgumentParser, arguments: argparse.Namespace) -> Script:
    if not (command := arguments.command):
        parser.error("no script to run. Example: tfdist-ext train --workers 2 train.py --epochs 3")
    path = command[0]
    if pathlib.Path(path).name.rstrip("0123456789.") == "python":
        parser.error(
            f"pass the script without {path!r}: tfdist-ext train {' '.join(command[1:]) or 'train.py'}"
        )
    if path.endswith(".ipynb"):
        parser.error(f"{path} is a notebook. Convert it first: jupyter nbconvert --to script {path}")
    try:
        if not arguments.module:
            return Script.read(path)
        # A snapshot's packages need not be installed.
        return Script.read(modules.find(path, ["src"] * arguments.copy), path)
    except ValueError as error:
        parser.error(str(error))
    except OSError as error:
        parser.error(f"cannot open {path!r}: {error.strerror}")


def _has_hash_seed() -> bool:
    return (environment.variable(_HASH_SEED) or "").isdecimal()


def _start_tasks(
    parser: argparse.ArgumentParser, arguments: argparse.Namespace, argv: Sequence[str], script: Script
) -> int:
    if not ssh_request.has_hosts(arguments):  # Otherwise, each task looks for a TPU on its own host.
        _check_for_tpu(parser, arguments, script, [*_JOB_FLAGS, *_SHARD_FLAGS, "--update-policy"])
    arguments.chief |= arguments.ps > 0
    if arguments.evaluator and not script.strategies:
        parser.error("--evaluator needs a script that creates its strategy; see docs/guides/evaluator.md")
    _check(parser, arguments, script, has_servers=arguments.ps > 0)
    shapes_job = arguments.chief or arguments.elastic or arguments.settings or arguments.mpi
    needs_workers = shapes_job or _shards(arguments) or isinstance(arguments.shares, tuple)
    has_hosts = ssh_request.has_hosts(arguments)
    # One process uses all accelerators of a host.
    prefers_one = script.is_for_one_process or gpu_hardware.expects_gpu() or find_tpu()[0] is not None
    # A generated Slurm job with one task.
    prefers_one |= bool(environment.variable(environment.SLURM_JOBS))
    if has_hosts and script.is_for_one_process and not needs_workers:
        if arguments.workers > 1:
            say(
                f"using only the first host, because {script.path} creates a `{min(script.strategies)}`, which uses "
                "one process. Remove the strategy to train on several hosts"
            )
        arguments.workers = 1
    elif given(arguments.workers) is None and prefers_one and not (needs_workers or has_hosts):
        arguments.workers = 1
    elif script.is_for_one_process and arguments.workers > 1 and not needs_workers:
        # Further workers would train their own models, and race for the script's files.
        say(
            f"starting 1 worker instead of {arguments.workers}, because {script.path} creates a "
            f"`{min(script.strategies)}`, which uses one process. Remove the strategy to train on several workers"
        )
        arguments.workers = 1
    if (
        isinstance(arguments.shares, tuple)
        and given(arguments.workers) is None
        and not (has_hosts or shapes_job)
    ):
        arguments.workers = len(arguments.shares)
    command = [*_TASK, f"--drawn-seed={secrets.randbelow(2**31)}", *argv]
    variables = {} if _has_hash_seed() else {_HASH_SEED: "0"}
    can_restart = arguments.max_restarts > 0 or arguments.elastic or arguments.ps
    forks = "1" if can_restart and not arguments.no_tpu else "0"  # That flag must act before the import.
    variables[environment.FORK_TASKS] = environment.variable(environment.FORK_TASKS) or forks
    code = run.launch(
        parser, arguments, command, variables, as_one_process=True, script=script.module or script.path
    )
    if code in installation.CRASH_CODES and not has_hosts and (problem := installation.import_problem()):
        say(problem)
    return code


def _shards(arguments: argparse.Namespace) -> bool:
    return arguments.shard_optimizer or arguments.shard_weights or arguments.shard_tables


def _check_for_tpu(
    parser: argparse.ArgumentParser, arguments: argparse.Namespace, script: Script, flags: Sequence[str]
) -> None:
    """Rejects those of the flags that are set, if the script would train on a TPU."""
    tpu, source = find_tpu()
    values = {flag: vars(arguments)[flag[2:].replace("-", "_")] for flag in flags}
    if "--workers" in values:
        values["--workers"] = (given(arguments.workers) or 1) > 1
    if tpu is not None and not script.strategies and (ignored := [flag for flag in flags if values[flag]]):
        parser.error(
            f"{', '.join(ignored)} cannot be used with a TPU, and {source} indicates that there is one. One "
            "process trains on all its cores, each of which holds the whole model. Remove the "
            f"flag{'s' * (len(ignored) > 1)}. {_FOR_CPUS}"
        )


def _check(
    parser: argparse.ArgumentParser, arguments: argparse.Namespace, script: Script, *, has_servers: bool
) -> None:
    """Rejects flags that would have no effect."""
    if script.strategies and (_shards(arguments) or arguments.update_policy):
        parser.error(
            f"{script.path} creates its own strategy (`{min(script.strategies)}`). Pass the sharding options "
            "and the update policy to that strategy instead of using flags"
        )
    if arguments.shares and script.strategies:
        parser.error(f"{script.path} creates its own strategy. Pass `shares` to it instead of using --shares")
    if arguments.shares and has_servers:
        parser.error("--shares applies only to synchronous jobs; remove it or --ps")
    if arguments.update_policy and not has_servers:
        parser.error("--update-policy applies only to parameter server jobs; add --ps, or remove the flag")
    if arguments.shard_optimizer and has_servers:
        parser.error(
            "--shard-optimizer applies only to synchronous jobs; parameter servers take --shard-weights"
        )
    if arguments.no_match_single_device and script.strategies and find_tpu()[0] is None:
        parser.error(
            "--no-match-single-device has no effect if the script creates its own strategy; remove the flag"
        )
    if arguments.checkpoint_every and arguments.checkpoints is None:
        parser.error("--checkpoint-every needs --checkpoints DIR")
    if arguments.incremental and arguments.checkpoints is None:
        parser.error("--incremental needs --checkpoints DIR")
    if arguments.checkpoints == "":
        parser.error("--checkpoints needs a directory; received an empty string")


def _run_task(parser: argparse.ArgumentParser, arguments: argparse.Namespace, script: Script) -> int:
    try:
        cluster = from_environment()[0] or ClusterSpecification()
        if not script.strategies and cluster.task.type != "evaluator":
            check_one_process(cluster, for_cpus=_FOR_CPUS, for_pods=_FOR_PODS)
            _check_for_tpu(parser, arguments, script, [*_SHARD_FLAGS, "--update-policy", "--elastic"])
        _check(parser, arguments, script, has_servers=cluster.has_parameter_servers)
        try:
            share_requests.checked(arguments.shares, cluster.world_size)
        except ValueError as error:
            parser.error(str(error))
        if cluster.task.type == "evaluator" and not script.strategies:
            say(f"the evaluator has nothing to do, because {script.path} creates no strategy")
            return 0
        # Any elastic worker can become the leader.
        if arguments.drawn_seed is None and not elastic_launch.requested():
            show_once(str(cluster.task), cluster.is_chief or cluster.task.type == "evaluator")
        if arguments.drawn_seed is None and cluster.is_chief:  # A local launcher has printed its own line.
            say(f"starting {cluster.task}")
        environment.set_variable(environment.KERAS_BACKEND, "tensorflow")
        remedies.is_strategy_implicit = not script.strategies
        try:
            from tfdist_ext._src.tools.scripts.task import Task
        except Exception:
            if not (problem := installation.import_problem()):
                raise
            say(problem)
            return 2
        task = Task(script, _request(arguments, cluster), cluster)
    except (errors.TfdistError, ValueError) as error:
        say(f"{type(error).__name__}: {error}")
        return task_exit.code_of(error) or 1
    task.run()
    return 0


def _request(arguments: argparse.Namespace, cluster: ClusterSpecification) -> Request:
    seeds = (arguments.seed, arguments.drawn_seed, _default_seed(cluster))
    every_steps, every_seconds = arguments.checkpoint_every or (None, None)
    directory = arguments.checkpoints
    return Request(
        arguments=tuple(arguments.command[1:]),
        seed=next(seed for seed in seeds if seed is not None),
        is_seed_given=arguments.seed is not None,
        # The script may change its working directory.
        checkpoints=directory if directory is None or "://" in directory else os.path.abspath(directory),
        every_steps=every_steps,
        every_seconds=every_seconds,
        incremental=arguments.incremental,
        shard_optimizer=arguments.shard_optimizer,
        shard_weights=arguments.shard_weights,
        shard_tables=arguments.shard_tables,
        shares=arguments.shares,
        match_single_device=not arguments.no_match_single_device,
        update_policy=arguments.update_policy,
        takes_turns=not arguments.no_turns,
        is_local=arguments.drawn_seed is not None,
    )


def _default_seed(cluster: ClusterSpecification) -> int:
    """Draws a seed, or derives it from the job if a scheduler restarts the tasks or they start at different times."""
    if environment.variable(environment.SLURM_JOBS) and (job := environment.variable("SLURM_JOB_ID")):
        identity = job
    elif environment.variable("KUBERNETES_SERVICE_HOST") or elastic_launch.requested():
        identity = json.dumps(cluster.jobs, sort_keys=True)
    else:
        return secrets.randbelow(2**31)
    return int.from_bytes(hashlib.sha256(identity.encode()).digest()[:4]) >> 1


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="tfdist-ext train",
        usage="tfdist-ext train [flags] (SCRIPT | -m MODULE) [ARGUMENTS]",
        description="Runs a Keras script that was written for one process on several workers, without changes.",
        epilog=_EPILOG,
        formatter_class=argparse.RawDescriptionHelpFormatter,
        allow_abbrev=False,
    )
    train_flags.add_flags(parser)
    run.add_flags(parser)
    return parser


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
