"""Selects the all-reduce of a multi-worker strategy, and checks that its traffic may leave the machine."""

from __future__ import annotations

import dataclasses

from absl import logging

from tfdist_ext._src.base import errors
from tfdist_ext._src.cluster import environment, remedies
from tfdist_ext._src.cluster.addresses import is_loopback
from tfdist_ext._src.cluster.discovery import mpirun
from tfdist_ext._src.cluster.specification import ClusterSpecification

RING, TENSORFLOW, MPI = "ring", "tensorflow", "mpi"
RING_DESCRIPTION = "tfdist_ext ring"
_NAMES = (None, RING, TENSORFLOW, MPI)
_UNENCRYPTED = {TENSORFLOW: "TensorFlow's collectives", MPI: "MPI's collectives"}


@dataclasses.dataclass(frozen=True, kw_only=True)
class Request:
    """What the program and its launcher ask for.

    Attributes:
        all_reduce: The strategy's argument.
        default: The value of TFDIST_EXT_ALL_REDUCE.
        asks_for_nccl: Whether the communication options name NCCL.
        compresses: Whether `compression` is given.
        rounds: Whether `transfer_dtype` is given.

    Raises:
        ValueError: A name is unknown, or TensorFlow's collectives are combined with a feature that they lack.
    """

    all_reduce: str | None = None
    default: str | None = None
    asks_for_nccl: bool = False
    compresses: bool = False
    rounds: bool = False

    def __post_init__(self) -> None:
        for source, name in (("Argument `all_reduce`", self.all_reduce), (mpirun.ALL_REDUCE, self.default)):
            if name not in _NAMES:
                raise ValueError(f'{source} must be "ring", "tensorflow", "mpi" or None; received {name!r}.')
        if self.named == TENSORFLOW and self.compresses:
            raise ValueError(
                "Argument `compression` needs the ring or MPI: TensorFlow's collectives sum whole tensors. Try "
                '`all_reduce="ring"`.'
            )
        if self.named == TENSORFLOW and self.rounds:
            raise ValueError(
                "Argument `transfer_dtype` requires the ring all-reduce or MPI, which add 16-bit values in float32. "
                'Pass `all_reduce="ring"`.'
            )

    @property
    def named(self) -> str | None:
        """The backend that is requested explicitly, if any."""
        return self.all_reduce or (TENSORFLOW if self.asks_for_nccl else self.default)

    def choose(self, *, num_workers: int, has_gpus: bool, is_of_mpirun: bool) -> str:
        """Returns the backend.

        Args:
            num_workers: The number of training tasks.
            has_gpus: Whether this process sees a GPU.
            is_of_mpirun: Whether the cluster was derived from MPI's ranks.

        Example:
            >>> Request().choose(num_workers=2, has_gpus=False, is_of_mpirun=True)
            'mpi'
        """
        if num_workers == 1:
            return RING
        if self.named is not None:
            return self.named
        if has_gpus and not (self.compresses or self.rounds):
            return TENSORFLOW
        return MPI if is_of_mpirun else RING


def protection(
    backend: str, cluster: ClusterSpecification, secret: str | None, insecure: bool, is_final: bool = True
) -> tuple[str | None, bool]:
    """Returns the `secret` and `insecure` of the process group, from the strategy's arguments and the environment.

    Unless `is_final`, the workers may still fall back to the ring, so with a secret they may connect to decide that.

    Raises:
        AuthenticationError: The backend would send unencrypted gradients to another host without permission.
    """
    job = mpirun.job_of(cluster)
    if not secret and job is not None and environment.CLUSTER_SECRET in job.unshared:
        raise errors.AuthenticationError(job.unshared[environment.CLUSTER_SECRET])
    is_trusted = insecure or environment.trusts_network()
    exposed = [a for task, a in cluster.members if task in cluster.training_tasks and not is_loopback(a)]
    if backend in _UNENCRYPTED:
        has_secret = bool(secret or environment.cluster_secret())
        if is_final or not has_secret:
            # Launchers generate a secret for every job, also on one host.
            expects_encryption = bool(secret) or (has_secret and bool(exposed))
            _check_unencrypted(_UNENCRYPTED[backend], [] if is_trusted else exposed, expects_encryption)
    elif insecure and secret:
        return secret, insecure  # The process group rejects the contradiction.
    secret = secret or environment.cluster_secret()
    if not secret and job is not None and (is_trusted or not exposed):
        secret = job.secret
    # A trusted network does not make the other users of this host trusted.
    return secret, not secret and (insecure or (is_trusted and bool(exposed)))


def _check_unencrypted(name: str, exposed: list[str], expects_encryption: bool) -> None:
    ring = remedies.choose(in_code='`all_reduce="ring"`', under_train=f"{mpirun.ALL_REDUCE}=ring")
    if exposed:
        argument = remedies.choose(in_code=" or pass `insecure=True`", under_train="")
        raise errors.AuthenticationError(
            f"{name}, which sum gradients here, neither encrypt nor authenticate traffic with {exposed[0]}, and a "
            f"cluster secret does not protect them. On a network that you trust, set {environment.TRUSTED_NETWORK}=1"
            f"{argument}. Otherwise use {ring}, which uses the secret."
        )
    if expects_encryption:
        logging.warning(
            "The cluster secret does not protect gradients: %s send them unencrypted. Results are not affected. Use "
            "%s to encrypt them.",
            name,
            ring,
        )
