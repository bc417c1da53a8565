"""`tfdist-ext doctor`: what is this task, what is wrong with TF_CONFIG, and how do I mend it?"""

from __future__ import annotations

import argparse
import contextlib
import dataclasses
import errno
import sys
from collections.abc import Sequence

from tfdist_ext._src.base import json_input, plain_text
from tfdist_ext._src.base.errors import TfdistError
from tfdist_ext._src.cluster import environment
from tfdist_ext._src.cluster.addresses import is_loopback, split_address
from tfdist_ext._src.cluster.discovery import mpirun
from tfdist_ext._src.cluster.discovery.engines import engines
from tfdist_ext._src.cluster.discovery.resolver import from_environment
from tfdist_ext._src.cluster.discovery.tf_config import EXAMPLE, faults_in, from_tf_config
from tfdist_ext._src.cluster.security import listeners, protection
from tfdist_ext._src.cluster.servers.reachability import to_standard_error
from tfdist_ext._src.cluster.specification import ClusterSpecification
from tfdist_ext._src.tools.launch.checks import patches_report
from tfdist_ext._src.tools.launch.checks.connection import (
    ADVICE,
    ANSWERS,
    Probe,
    answering,
    is_job_running,
    probe_all,
)

_MAX_LISTED = 20
# How much later than this one the other copies of this command may start.
_START_SECONDS = 30.0
_MAX_LINE_LENGTH = 2000


@dataclasses.dataclass(frozen=True)
class Diagnosis:
    """What the doctor found.

    Attributes:
        facts: What is so, a sentence each.
        problems: What is wrong, each with its fix. All is well if there is none.
    """

    facts: tuple[str, ...]
    problems: tuple[str, ...] = ()


def main(argv: Sequence[str]) -> int:
    """Runs the subcommand.

    Args:
        argv: Its flags.

    Returns:
        0 if all is well, else 1.
    """
    arguments = _parser().parse_args(list(argv))
    if arguments.patches:
        return _tell(Diagnosis(*map(tuple, patches_report.lines())))
    diagnosis = _check_cluster(arguments)
    # A readiness probe must not wait for TensorFlow's import. It comes last, because other copies of
    # `--connect` wait for this one only for a limited time.
    facts, problems = ([], []) if arguments.ready else patches_report.about_installation()
    return _tell(Diagnosis((*facts, *diagnosis.facts), (*problems, *diagnosis.problems)))


def _check_cluster(arguments: argparse.Namespace) -> Diagnosis:
    try:
        text = _tf_config(arguments.tf_config)
    except (OSError, ValueError) as error:
        return Diagnosis((), (str(error),))
    # A readiness probe accepts whatever the task accepts, including what it only warns about.
    faults = () if text is None or arguments.ready else faults_in(text)
    around = engines()
    if faults:
        return Diagnosis(tuple(engine.fact for engine in around), tuple(faults))
    try:
        cluster = from_environment()[0] if text is None else from_tf_config(text)
    except (TfdistError, ImportError, ValueError) as error:
        return Diagnosis(tuple(engine.fact for engine in around), (str(error),))
    if arguments.ready:
        return _check_ready(cluster, arguments.timeout_seconds)
    secret = environment.cluster_secret()
    try:
        is_protected, is_trusted = environment.protects_traffic(), environment.trusts_network()
        start_seconds = environment.start_timeout_seconds(default=_START_SECONDS)
    except ValueError as error:
        return Diagnosis((), (str(error),))
    diagnosis = diagnose(
        cluster, has_secret=secret is not None, is_protected=is_protected, is_trusted=is_trusted
    )
    missing = [engine.problem for engine in around if engine.problem is not None]
    if cluster is not None and (job := mpirun.job_of(cluster)):
        missing += job.unshared.values()
    diagnosis = Diagnosis(
        (*(engine.fact for engine in around), *diagnosis.facts, *listeners.proxy_facts()),
        (*diagnosis.problems, *missing, *_problems_with_secret(secret)),
    )
    if arguments.connect and cluster is not None:
        # With `--tf-config`, the address of the task need not be one of this host.
        wait_seconds = start_seconds if arguments.tf_config is None else 0.0
        found = _check_connections(cluster, arguments.timeout_seconds, wait_seconds, may_run=text is not None)
        return Diagnosis((*diagnosis.facts, *found.facts), (*diagnosis.problems, *found.problems))
    return diagnosis


def _check_connections(
    cluster: ClusterSpecification, timeout_seconds: float, wait_seconds: float, *, may_run: bool
) -> Diagnosis:
    """Probes the other tasks. On an idle cluster, the copies of this command answer in place of their tasks.

    Args:
        cluster: The cluster.
        timeout_seconds: Timeout of each connection.
        wait_seconds: How long to wait for the other copies; 0 only probes.
        may_run: Whether the task itself may be running, which it cannot if a launcher has started this command.
    """
    others = [member for member in cluster.members if member[0] != cluster.task]
    if may_run and wait_seconds and is_job_running([address for _, address in others], timeout_seconds):
        wait_seconds = 0.0  # The job would take this command for its task, which may be about to listen.
    facts, problems = [], []
    with contextlib.ExitStack() as stack:
        if wait_seconds and cluster.address is not None:
            try:
                stack.enter_context(answering(cluster.address, len(others), wait_seconds))
            except OSError as error:
                if may_run and error.errno == errno.EADDRINUSE:
                    wait_seconds = 0.0
                    facts.append(
                        f"The port of {cluster.address} is in use. Unless {cluster.task} is running, stop the "
                        "program that uses it, or choose another port."
                    )
                else:
                    problems.append(f"{cluster.task} cannot listen at {cluster.address}: {error.strerror}.")
            else:
                if may_run:
                    to_standard_error(
                        f"waiting up to {wait_seconds:g} s for this command to run on the other tasks' hosts"
                    )
        probes = probe_all(others, timeout_seconds=timeout_seconds, retry_seconds=wait_seconds)
    return Diagnosis((*facts, *_first(_table(probes))), (*problems, *_problems_of(probes)))


def _check_ready(cluster: ClusterSpecification | None, timeout_seconds: float) -> Diagnosis:
    """Says whether this task listens at its address, as others will expect; for a readiness probe."""
    if cluster is None or cluster.address is None:
        return Diagnosis(("This task accepts no connections.",))
    _, port = split_address(cluster.address)
    (probe,) = probe_all([(cluster.task, f"127.0.0.1:{port}")], timeout_seconds=timeout_seconds)
    if probe.outcome != ANSWERS and not is_loopback(cluster.address):
        # Our links listen at the address alone, and not on loopback.
        (probe,) = probe_all([(cluster.task, cluster.address)], timeout_seconds=timeout_seconds)
    if probe.outcome == ANSWERS:
        return Diagnosis((f"{cluster.task} listens at {cluster.address}.",))
    return Diagnosis((), (f"{cluster.task} does not listen at {cluster.address} yet: {probe.outcome}.",))


def diagnose(
    cluster: ClusterSpecification | None, *, has_secret: bool, is_protected: bool, is_trusted: bool = False
) -> Diagnosis:
    """Explains a valid cluster; pure.

    Args:
        cluster: The cluster, or None if TF_CONFIG is unset.
        has_secret: Whether the environment has a cluster secret.
        is_protected: Whether the environment turns on protected traffic.
        is_trusted: Whether the environment declares the network trusted.

    Returns:
        Facts and problems.
    """
    if cluster is None or not cluster.members:
        return Diagnosis(_facts_of_one_task(cluster))
    problems: tuple[str, ...] = ()
    facts = [_identity(cluster), *_partners(cluster)]
    remote = [address for _, address in cluster.members if not is_loopback(address)]
    is_exposed = protection.exposed_address(cluster) is not None
    if not remote and not cluster.has_parameter_servers:
        facts.append(f"All addresses are loopback: no other machine can join. {_about_users(has_secret)}")
    elif cluster.has_parameter_servers and (is_protected or (is_exposed and not is_trusted)):
        cause = (
            f"{environment.PROTECT_TRAFFIC} is set" if is_protected else "Addresses reach beyond this machine"
        )
        facts.append(f"{cause}, so tasks use TLS.")
        if not has_secret:
            problems = (
                f"Protected traffic requires {environment.CLUSTER_SECRET}. Set it to the same long random string "
                "in every task, unless the script passes `cluster_secret`.",
            )
    elif cluster.has_parameter_servers and not is_exposed:
        facts.append(
            "All addresses are loopback: the servers refuse other machines and other users of this one."
        )
    elif cluster.has_parameter_servers:
        facts.append(
            f"{environment.TRUSTED_NETWORK} is set, so the servers listen on every interface without "
            "authentication: anyone who can reach a port can run code there."
        )
    elif has_secret:
        facts.append(f"Addresses reach beyond this machine, and {environment.CLUSTER_SECRET} is set.")
    elif is_trusted:
        facts.append(f"Addresses reach beyond this machine, and {environment.TRUSTED_NETWORK} allows that.")
    elif cluster.world_size > 1:
        problems = (
            f"The address {remote[0]} reaches beyond this machine, and {environment.CLUSTER_SECRET} is not set. "
            "Set it to the same long random string in every task (for instance from `openssl rand -hex 32`), "
            "unless the script passes `cluster_secret`.",
        )
    return Diagnosis(tuple(facts), problems)


def _about_users(has_secret: bool) -> str:
    source = f"{environment.CLUSTER_SECRET} is set" if has_secret else "The workers use your private key file"
    return f"{source}, so other local users cannot join either."


def _problems_with_secret(secret: str | None) -> tuple[str, ...]:
    if secret is None or len(secret) >= environment.MIN_SECRET_LENGTH:
        return ()
    return (
        f"{environment.CLUSTER_SECRET} has {len(secret)} characters, but must have at least "
        f"{environment.MIN_SECRET_LENGTH}. Generate one with `openssl rand -hex 32`.",
    )


def _facts_of_one_task(cluster: ClusterSpecification | None) -> tuple[str, ...]:
    if cluster is not None and cluster.task.type == "evaluator":
        return (f"This task is {cluster.task}, alone in its cluster: training never waits for it.",)
    return (
        "TF_CONFIG is not set." if cluster is None else "TF_CONFIG names no cluster.",
        "This process trains alone: rank 0 of 1, chief. This is expected without a cluster.",
        f"For a cluster, set TF_CONFIG in each task, for instance: {EXAMPLE}",
        "For a cluster on this machine, try: tfdist-ext run --workers 2 -- python train.py",
    )


def _identity(cluster: ClusterSpecification) -> str:
    task = cluster.task
    if task.type == "ps":
        return f"This task is {task}: it serves variables, computes nothing and has no rank."
    if task.type == "evaluator":
        return f"This task is {task}: it runs alone, and training never waits for it."
    role = "chief" if cluster.is_chief else "not the chief"
    return f"This task is {task}: global rank {cluster.rank} of {cluster.world_size}, {role}."


def _partners(cluster: ClusterSpecification) -> list[str]:
    facts = []
    if cluster.address is not None:
        facts.append(f"It will listen at {cluster.address}, where the others connect to it.")
    others = [
        f"{task} at {address}"
        for task, address in cluster.members
        if task != cluster.task and "evaluator" not in (task.type, cluster.task.type)
    ]
    return [*facts, f"It will talk to {', '.join(_first(others)) or 'no other task'}."]


def _first(items: Sequence[str]) -> list[str]:
    num_omitted = len(items) - _MAX_LISTED
    return [*items[:_MAX_LISTED], f"and {num_omitted:,} more"] if num_omitted > 0 else list(items)


def _table(probes: Sequence[Probe]) -> list[str]:
    rows = [(str(probe.task), probe.address, probe.outcome, f"{probe.seconds:.3f} s") for probe in probes]
    return [f"  {line}" for line in plain_text.table(rows, "<<<>")]


def _problems_of(probes: Sequence[Probe]) -> list[str]:
    return [
        f"{probe.task} at {probe.address}: {probe.outcome}. "
        f"Likely {ADVICE.get(probe.outcome, 'there is no route to it')}."
        for probe in probes
        if probe.outcome != ANSWERS and probe.task.type != "evaluator"
    ]


def _tf_config(argument: str | None) -> str | None:
    """Takes the flag's text, or the file that it names, or the environment's."""
    if argument is None:
        return environment.tf_config()
    if argument.removeprefix("\ufeff").lstrip().startswith(("{", "[")):
        return argument
    try:
        return json_input.read_text(argument)
    except ValueError as error:
        raise ValueError(f"{argument} {error}.") from None


def _tell(diagnosis: Diagnosis) -> int:
    for fact in diagnosis.facts:
        sys.stdout.write(f"{fact}\n")
    for problem in _first(diagnosis.problems):
        sys.stdout.write(f"PROBLEM: {json_input.shortened(problem, _MAX_LINE_LENGTH)}\n")
    if not diagnosis.problems:
        sys.stdout.write("All is well.\n")
    return 1 if diagnosis.problems else 0


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="tfdist-ext doctor",
        description="Checks the installation and TF_CONFIG, describes this task and suggests fixes.",
        epilog="The exit code is 0 only if all checks pass.",
        allow_abbrev=False,
    )
    add = parser.add_argument
    add(
        "--tf-config",
        metavar="JSON|FILE",
        help="TF_CONFIG as a JSON string or file (default: the environment variable)",
    )
    add("--patches", action="store_true", help="list the patched TensorFlow and Keras functions")
    add(
        "--connect",
        action="store_true",
        help="try a TCP connection to every other task; if no job is running, start this command on all hosts at once",
    )
    add("--ready", action="store_true", help="only check that this task is listening (for readiness probes)")
    add(
        "--timeout-seconds",
        type=float,
        default=3.0,
        metavar="S",
        help="timeout for each connection (default 3)",
    )
    return parser
