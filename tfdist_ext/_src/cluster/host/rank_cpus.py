"""Divides the CPUs of a host among its MPI ranks by their thread counts, and reports a binding that leaves CPUs idle.

A rank's affinity is never changed: the launcher's binding may be what keeps two jobs on one host apart.
"""

from __future__ import annotations

import collections
import contextlib
import dataclasses
import fractions
import os
import re
import sys
from collections.abc import Sequence

from absl import logging

from tfdist_ext._src.cluster import environment
from tfdist_ext._src.cluster.discovery.launchers import Launch, Launcher
from tfdist_ext._src.cluster.host import cpus

# Open MPI 4 passes its options on in these variables. Open MPI 5 does not, so its command line is read too.
_BINDING_VARIABLE = re.compile(
    r"(OMPI|PRTE)_MCA_\w*(binding_policy|cpu_list|cpu_set|cpus_per|rankfile|rank_file)\w*=|(OMPI|PRTE)_MCA_\w+=.*:pe\b",
    re.IGNORECASE,
)
_BINDING_OPTION = re.compile(
    r"--?(bind-to|cpu-bind|cpu-list|cpu-set|rankfile)\b|.*:pe(-list)?=", re.IGNORECASE
)


@dataclasses.dataclass(frozen=True, kw_only=True)
class Binding:
    """The CPUs of one rank.

    Attributes:
        cpus: Its affinity mask.
        num_available: The CPUs that the launcher could have given to the ranks of this host.
        is_chosen: Whether the user has specified the binding or the number of threads.
    """

    cpus: list[int]
    num_available: int
    is_chosen: bool = False


def observe(launcher: Launcher | None) -> Binding:
    """Returns the binding of this process."""
    own, variables = cpus.affinity(), environment.inherited()
    available, options = own, []
    if launcher is not None and sys.platform == "linux":
        with contextlib.suppress(OSError):
            daemon = _daemon_of(launcher)
            available = own | cpus.affinity(daemon)
            options = cpus.text_of(cpus.ROOT / f"proc/{daemon}/cmdline").split("\0")
    is_chosen = (
        bool(variables.get(cpus.INTRA_OP))
        or any(_BINDING_VARIABLE.match(f"{name}={value}") for name, value in variables.items())
        or any(map(_BINDING_OPTION.match, options))
    )
    return Binding(cpus=sorted(own), num_available=min([len(available), *cpus.quotas()]), is_chosen=is_chosen)


def share_of(own: Binding, of_host: Sequence[Binding]) -> int:
    """Returns a rank's number of threads. Each CPU is divided evenly among the ranks that may run on it.

    Example:
        >>> unbound = Binding(cpus=[0, 1, 2, 3, 4, 5], num_available=6)
        >>> share_of(unbound, [unbound] * 3)
        2
    """
    num_users = collections.Counter(cpu for binding in of_host for cpu in binding.cpus)
    share = sum(fractions.Fraction(1, num_users[cpu]) for cpu in own.cpus)
    # Under a quota, fewer CPUs are available than the masks contain.
    return max(1, share * min(own.num_available, len(num_users)) // len(num_users))


def idle_warning(launcher: Launcher, host: str, own: Binding, share: int, num_ranks: int) -> str | None:
    """Returns a warning if a default binding gives a rank fewer CPUs than it would have without one."""
    if own.is_chosen or not launcher.unbind or share >= own.num_available // num_ranks:
        return None
    return (
        f"{launcher.name} has bound a rank on {host} to {share} of the {own.num_available // num_ranks} CPUs that it "
        f"could use. Only speed is affected. Pass `{launcher.unbind}`, or choose a binding or set {cpus.INTRA_OP} to "
        "silence this warning."
    )


def use_threads(share: int, launcher: Launcher | None, *, warns: bool) -> None:
    """Sets the thread counts that the user has not set, if the share is less than TensorFlow would take."""
    variables = environment.inherited()
    if share >= len(cpus.affinity()) or variables.get(cpus.INTRA_OP):
        return
    for name, value in cpus.thread_variables(share, variables).items():
        environment.set_variable(name, variables.get(name) or value)
    if warns and _has_default_threads():
        option = (launcher.export if launcher else Launcher.export).format(name=cpus.INTRA_OP, value=share)
        logging.warning(
            "The ranks of a host compete for its CPUs, because TensorFlow started its threads before the strategy was "
            "created. Only speed is affected. Create the strategy first, or start the job with `%s`.",
            option,
        )


def take_share_without_mpi(launch: Launch, host: str) -> None:
    """Divides the CPUs by the launcher's variables alone, for ranks whose cluster does not come from MPI."""
    if not launch.local_size:
        return
    own = observe(launch.launcher)
    share = min(len(own.cpus), max(1, own.num_available // launch.local_size))
    if launch.is_first and (warning := idle_warning(launch.launcher, host, own, share, launch.local_size)):
        logging.warning("%s", warning)
    if not own.is_chosen:
        use_threads(share, launch.launcher, warns=launch.is_first)


def _has_default_threads() -> bool:
    if "tensorflow" not in sys.modules:
        return False
    import tensorflow as tf

    from tfdist_ext._src.base import compat

    return compat.is_context_initialized() and not tf.config.threading.get_intra_op_parallelism_threads()


def _daemon_of(launcher: Launcher) -> int:
    """Returns the ID of the launcher's process on this host: the nearest ancestor that has no rank."""
    process_id = os.getppid()
    while f"\0{launcher.rank}=" in "\0" + cpus.text_of(cpus.ROOT / f"proc/{process_id}/environ"):
        parent = re.search(r"PPid:\s*([1-9]\d*)", cpus.text_of(cpus.ROOT / f"proc/{process_id}/status"))
        if parent is None:
            break
        process_id = int(parent[1])
    return process_id
