"""Which process group does a strategy of this process join?

A task has one address, so all strategies of a process that name the same cluster share one group. A group
that lost a peer is left, and the next strategy forms it anew.
"""

from __future__ import annotations

import copy
import dataclasses
import itertools
import threading
from collections.abc import Mapping
from typing import Literal, NoReturn

from absl import logging

from tfdist_ext._src.base import compat, errors, process_exit, task_comparison
from tfdist_ext._src.base.contracts import ElasticJob
from tfdist_ext._src.cluster.checks import preflight
from tfdist_ext._src.cluster.checks.preflight import check_records, describe_this_task
from tfdist_ext._src.cluster.discovery import mpirun
from tfdist_ext._src.cluster.lifecycle import elastic_launch, mpi_session, outcome, task_exit
from tfdist_ext._src.cluster.specification import ClusterSpecification
from tfdist_ext._src.collectives.hosts import Hosts
from tfdist_ext._src.collectives.mpi.group import MpiGroup
from tfdist_ext._src.collectives.process_group import ProcessGroup
from tfdist_ext._src.collectives.stand_in import StandIn
from tfdist_ext._src.synchronous import ending

DEFAULT_TIMEOUT_SECONDS = 600.0
# Above a power of two, so that the bias beside a kernel does not cost messages of its own.
RING_CHUNK_BYTES = (2048 + 64) << 10

# Held until a group is connected: two strategies made at once must come to share one.
_lock = threading.Lock()
_groups: dict[tuple, GroupMembership] = {}
# Elastic workers form their groups elsewhere.
elastic_jobs: list[ElasticJob] = []


@dataclasses.dataclass(frozen=True, kw_only=True)
class Options:
    """How a task connects to the others.

    Attributes:
        secret: The cluster secret, if any.
        insecure: Whether to connect beyond loopback without a secret.
        on_mismatch: What to do about tasks that were started with different settings.
        start_timeout_seconds: How long to wait for all tasks.
        peer_timeout_seconds: Silence after which a task counts as lost.
        timeout_seconds: Deadline of each collective.
    """

    secret: str | None = dataclasses.field(repr=False)
    insecure: bool
    on_mismatch: Literal["error", "warn"]
    start_timeout_seconds: float
    peer_timeout_seconds: float
    timeout_seconds: float


class GroupMembership:
    """A process group and the counters that its members advance together.

    Attributes:
        group: The `ProcessGroup`.
        options: How it was connected.
        addresses: Where its tasks listen.
    """

    def __init__(self, cluster: ClusterSpecification, all_reduce: str, options: Options, settings: dict):
        self._cluster, self._all_reduce, self.options, self._settings = cluster, all_reduce, options, settings
        self.addresses = [cluster.address_of(task) for task in cluster.training_tasks]
        if (place := elastic_launch.replaced()) is None:
            self.group = self.connect(dict(enumerate(self.addresses)))
        else:
            names = list(map(str, cluster.training_tasks))
            self.group = StandIn.of(cluster.rank, names, Hosts(tuple(place["hosts"])), give_up)
        self._inputs = itertools.count()
        self._over_mpi: GroupMembership | None = None

    def connect(self, addresses: Mapping[int, str], name: str = "replicas") -> ProcessGroup:
        """Forms a group of some workers, given their addresses in order of rank, and compares them."""
        cluster, options = self._cluster, self.options
        group = ProcessGroup.connect(
            list(addresses.values()),
            list(addresses).index(cluster.rank),
            task_names=[str(cluster.training_tasks[worker]) for worker in addresses],
            hello={
                **describe_this_task(cluster, seed=compat.global_seed()),
                "on_mismatch": options.on_mismatch,
                "all_reduce": self._all_reduce,
            },
            secret=options.secret,
            insecure=options.insecure,
            group_name=name,
            start_timeout_seconds=options.start_timeout_seconds,
            peer_timeout_seconds=options.peer_timeout_seconds,
            collective_timeout_seconds=options.timeout_seconds,
            ring_chunk_bytes=RING_CHUNK_BYTES,
        )
        check_records(group.hellos, on_mismatch=options.on_mismatch)
        preflight.compare_modules(group)
        group.lines.are_exchanged = len({hello.get("tfdist_ext_version") for hello in group.hellos}) == 1
        if group.size == len(self.addresses):
            self.addresses = list(addresses.values())
        return group

    def take_over(self, group: ProcessGroup) -> None:
        """Continues with a new group of all workers, which may have opened different numbers of iterators."""
        numbers = task_comparison.gather(group, self.next_input_number(), name="input/numbers")
        self._inputs = itertools.count(max(numbers))
        self.group.take_over(group)

    def over_mpi(self, options: Options) -> GroupMembership:
        """Returns the membership with the same connections and counters whose steps communicate through MPI."""
        session = mpi_session.start(options.start_timeout_seconds)
        if self._over_mpi is None:
            mpirun.check_size(session, self.group.size)
            session.watch(self.group, options.timeout_seconds)
            membership = copy.copy(self)
            membership.group = MpiGroup.over(self.group, session, options.start_timeout_seconds)
            self._over_mpi = membership
        return self._over_mpi

    @property
    def step_group(self) -> ProcessGroup:
        """The group with the backend that steps use."""
        return (self._over_mpi or self).group

    @property
    def last_failure(self) -> errors.CollectiveError | None:
        """The latest error of the group, with either backend."""
        return self.step_group.last_failure

    def check_settings(self, settings: dict) -> None:
        """Refuses a strategy that wants its links otherwise than those that are there, which it would share.

        Raises:
            ValueError: A setting differs; names it, and no secret.
        """
        for name, wanted in settings.items():
            there = self._settings[name]
            if wanted == there:
                continue
            shown = (
                "differs"
                if name == "cluster_secret"
                else f"is {wanted!r} here, but {there!r} in that strategy"
            )
            raise ValueError(
                f"Another strategy of this process shares the connections to these tasks: `{name}` {shown}. Use "
                "the same value for all strategies in a process."
            )

    def require_equal(self, **arguments: object) -> None:
        """Raises `ConfigurationMismatchError` if the workers pass different arguments to a strategy."""
        if isinstance(self.group, StandIn):  # A replacement has the command of the others.
            return
        own = {"task": self.group.task_names[self.group.rank], **preflight.context(), **arguments}
        check_records(task_comparison.gather(self.group, own, name="strategy/arguments"))

    def next_input_number(self) -> int:
        """Returns a number for a new iterator; the same on all workers, which open the same iterators."""
        return next(self._inputs)


def join(cluster: ClusterSpecification, all_reduce: str, options: Options) -> GroupMembership:
    """Forms the group of the cluster's training tasks, or returns the one that this process is in.

    Runs on: every training task.

    Args:
        cluster: The tasks.
        all_reduce: The backend; compared between the tasks when the group is formed.
        options: How to connect.

    Raises:
        StartupTimeoutError: A task did not answer.
        ConfigurationMismatchError: Two tasks differ in a setting that would train another model.
        AuthenticationError: The links leave this machine without a secret.
        ValueError: This process is in the group already, with other settings of its links; or both `secret` and
            `insecure` are given.
    """
    settings = {
        "cluster_secret": options.secret,
        "insecure": options.insecure,
        "peer_timeout_seconds": options.peer_timeout_seconds,
        "communication_options.timeout_seconds": options.timeout_seconds,
    }
    tasks = cluster.training_tasks
    key = (tuple((str(task), cluster.address_of(task)) for task in tasks), cluster.rank)
    with _lock:
        existing = _groups.get(key)
        if existing is not None and not isinstance(existing.group.last_failure, errors.PeerLostError):
            existing.check_settings(settings)
            return existing
        if existing is not None:
            logging.info("Recreating the process group after: %s", existing.group.last_failure)
            existing.group.close()
            del _groups[key]
        if len(tasks) > 1:
            compat.shorten_tracebacks()
            task_exit.watch()
        membership = GroupMembership(cluster, all_reduce, options, settings)
        group = membership.group
        if mpi_session.current is not None:
            mpi_session.current.watch(group, options.timeout_seconds)
        ending.end_together(group)
        _groups[key] = membership
        return membership


def give_up(obstacle: str) -> NoReturn:
    """Ends a process that cannot replace a worker, in a way that the script cannot catch."""
    logging.warning("A single worker cannot be replaced because of %s, so all workers restart.", obstacle)
    process_exit.exit_now(outcome.PEER_LOST)


def is_in_a_group() -> bool:
    """Returns True where this process trains together with others that are still there."""
    return bool(elastic_jobs) or any(membership.last_failure is None for membership in _groups.values())


def latest_group() -> ProcessGroup | None:
    """Returns the group that this process joined last; None for elastic workers that regroup in place."""
    memberships = list(_groups.values())
    return memberships[-1].step_group if memberships else None


def has_joined_a_group() -> bool:
    """Returns whether this process is one of several workers, even if some of them have failed."""
    return bool(_groups or elastic_jobs)
