"""Selects how an elastic job recovers, and starts this process's session."""

from __future__ import annotations

import dataclasses
import functools
import signal
from collections.abc import Mapping
from typing import Any

from absl import logging

from tfdist_ext._src.base import compat, process_exit
from tfdist_ext._src.cluster import environment
from tfdist_ext._src.cluster.checks import preflight
from tfdist_ext._src.cluster.checks.preflight import check_records, describe_this_task
from tfdist_ext._src.cluster.lifecycle import completion, elastic_launch, outcome, task_exit
from tfdist_ext._src.cluster.specification import ClusterSpecification
from tfdist_ext._src.collectives.elastic.generation import Generation, Limits
from tfdist_ext._src.collectives.elastic.options import Elastic, of_launcher
from tfdist_ext._src.collectives.elastic.rendezvous import Rendezvous
from tfdist_ext._src.collectives.elastic.session import Session
from tfdist_ext._src.collectives.elastic.waiting import Waiting
from tfdist_ext._src.collectives.process_group import ProcessGroup
from tfdist_ext._src.synchronous import process_groups
from tfdist_ext._src.synchronous.elastic.job import Job

# A task has one address, so all strategies of a process share its job.
_jobs: dict[tuple[str, ...], tuple[Job, Settings]] = {}


@dataclasses.dataclass(frozen=True, kw_only=True)
class Settings:
    """The arguments of `MultiWorkerMirroredStrategy` that all elastic strategies of a job share."""

    elastic: Elastic
    shares: str
    secret: str | None = dataclasses.field(repr=False)
    insecure: bool
    on_mismatch: Any
    start_timeout_seconds: float
    peer_timeout_seconds: float
    timeout_seconds: float


def options_to_regroup(
    given: Elastic | None, num_workers: int, obstacles: Mapping[str, object]
) -> Elastic | None:
    """Logs the recovery mode, and returns the options if workers regroup in place.

    Args:
        given: The strategy's argument. By default, the launcher's limits apply.
        num_workers: The number of training tasks.
        obstacles: For each feature that requires a restart, whether it is used.

    Raises:
        ValueError: The options do not suit the cluster or the mode.
    """
    if not isinstance(given, Elastic | None):
        raise ValueError(f"Argument `elastic` must be a `tfdist_ext.Elastic` or None; received {given!r}.")
    requested = elastic_launch.requested()
    elastic = given or (requested and of_launcher(requested[0]))
    if not elastic or num_workers == 1:
        return None
    if elastic.min_workers > num_workers:
        raise ValueError(
            f"`min_workers` is {elastic.min_workers}, but the cluster has {num_workers} workers. List every worker "
            "that may take part in TF_CONFIG."
        )
    reason = (
        "`restart=True`"
        if elastic.restart
        else next((name for name, used in obstacles.items() if used), None)
    )
    if reason is None:
        elastic_launch.announce(elastic_launch.REGROUP)
        most = min(elastic.max_workers or (requested[1] if requested else num_workers), num_workers)
        elastic = dataclasses.replace(elastic, max_workers=max(most, elastic.min_workers))
        logging.info(
            "Elastic mode: regroup. %d to %d workers train, and continue without a restart when one is lost.",
            *(elastic.min_workers, elastic.max_workers),
        )
        return elastic
    if elastic.evict is not None or (elastic.max_workers or num_workers) < num_workers:
        raise ValueError(
            f"`evict` and `max_workers` require workers that regroup in place, which is unsupported with {reason}."
        )
    elastic_launch.announce(elastic_launch.RESTART)
    logging.log(
        logging.INFO if elastic.restart else logging.WARNING,
        "Elastic mode: restart, because of %s. When a worker is lost, all workers exit, and `tfdist-ext run "
        "--elastic` resumes the remaining ones from the last checkpoint. Pass `Elastic(restart=True)` to "
        "accept this.",
        reason,
    )
    return None


def join(cluster: ClusterSpecification, settings: Settings) -> Job:
    """Returns this process's job. It listens from now on, and waits for the others in its first Keras loop.

    Raises:
        ValueError: Another strategy of this process has joined with different settings.
    """
    if not settings.secret:
        secret = environment.cluster_secret()
        settings = dataclasses.replace(settings, secret=secret, insecure=settings.insecure and not secret)
    addresses = tuple(map(cluster.address_of, cluster.training_tasks))
    if addresses not in _jobs:
        compat.shorten_tracebacks()
        task_exit.watch()
        job = Job(_start(cluster, addresses, settings), settings.elastic.evict)
        _jobs[addresses] = job, settings
        process_groups.elastic_jobs.append(job)
        completion.register()
        process_exit.register(process_exit.Stage.AWAIT_PEERS, functools.partial(_finish, job))
    job, existing = _jobs[addresses]
    if existing != settings:
        raise ValueError(
            f"Another strategy of this process uses {existing}. Pass the same arguments to all elastic strategies."
        )
    return job


def _start(cluster: ClusterSpecification, addresses: tuple[str, ...], settings: Settings) -> Session:
    elastic, names = settings.elastic, list(map(str, cluster.training_tasks))
    limits = Limits(
        num_workers=len(names), min_workers=elastic.min_workers, max_workers=elastic.max_workers or 0
    )
    hello = {
        "task": describe_this_task(cluster, seed=compat.global_seed()),
        "limits": {"task": str(cluster.task), "shares": settings.shares, **dataclasses.asdict(limits)},
    }

    def check_hello(other: Mapping[str, Any]) -> None:
        check_records([hello["task"], other["task"]], on_mismatch=settings.on_mismatch)
        check_records([hello["limits"], other["limits"]])

    rendezvous = Rendezvous(
        addresses,
        names,
        cluster.rank,
        limits,
        hello=hello,
        check_hello=check_hello,
        secret=settings.secret,
        insecure=settings.insecure,
        peer_timeout_seconds=settings.peer_timeout_seconds,
    )
    waiting = Waiting(
        rendezvous,
        addresses,
        names,
        limits,
        timeout_seconds=elastic.timeout_seconds,
        start_timeout_seconds=settings.start_timeout_seconds,
    )
    return Session(waiting, functools.partial(_connect, names, cluster.rank, settings))


def _connect(names: list[str], worker: int, settings: Settings, generation: Generation) -> ProcessGroup:
    workers = [process.worker for process in generation.processes]
    return ProcessGroup.connect(
        [member.address for member in generation.members],
        workers.index(worker),
        task_names=[names[index] for index in workers],
        hello=preflight.context(settings.on_mismatch),
        secret=settings.secret,
        insecure=settings.insecure,
        # Messages of any other generation are rejected.
        group_name=f"generation {generation.number} of {generation.job} {hash(generation.offers):x}",
        start_timeout_seconds=2 * settings.peer_timeout_seconds,
        first_notice_seconds=3 * settings.peer_timeout_seconds,
        peer_timeout_seconds=settings.peer_timeout_seconds,
        collective_timeout_seconds=settings.timeout_seconds,
        ring_chunk_bytes=process_groups.RING_CHUNK_BYTES,
    )


def _finish(job: Job) -> None:
    session, code, together = job.session, process_exit.code(), environment.ends_together()
    # A launcher reports the code of `sys.exit` itself, whereas a scheduler restarts the worker, which needs its peers.
    has_crashed = process_exit.uncaught_error() is not None
    is_cut_short = has_crashed or code == outcome.PREEMPTED or (together and code != 0)
    has_succeeded = job.is_between_loops and not is_cut_short
    lost_leader = session.wait_for_leader() if together and has_succeeded else None
    session.finish(has_succeeded and lost_leader is None)
    if lost_leader is not None:
        process_exit.set_code(task_exit.report_lost_peer(lost_leader))
    elif together and has_succeeded:
        signal.signal(signal.SIGTERM, signal.SIG_IGN)
