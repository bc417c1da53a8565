"""Decides whether a task protects its traffic, and reports tasks that have another setting or secret."""

from __future__ import annotations

import concurrent.futures
import sys
import time
from collections.abc import Sequence

from tfdist_ext._src.base import errors
from tfdist_ext._src.cluster import environment
from tfdist_ext._src.cluster.addresses import is_loopback
from tfdist_ext._src.cluster.security import tunnel, tunnel_proxy
from tfdist_ext._src.cluster.servers import reachability
from tfdist_ext._src.cluster.specification import ClusterSpecification, Task

_PROBE_SECONDS = 2.0
_BETWEEN_SECONDS = 0.2
_MAX_PROBES = 32


def exposed_address(specification: ClusterSpecification) -> str | None:
    """Returns the first address of a server that is not loopback, if any. An evaluator has no server."""
    addresses = (address for task, address in specification.members if task.type != "evaluator")
    return next((address for address in addresses if not is_loopback(address)), None)


def required_secret(
    specification: ClusterSpecification, protect_traffic: bool | None, cluster_secret: str | None
) -> str | None:
    """Returns the secret that protects this task's traffic, or None if it needs no protection.

    Unless `protect_traffic` or its variable decides, traffic is protected beyond loopback on an untrusted network.

    Raises:
        AuthenticationError: Traffic must be protected, and there is no secret.
        ValueError: The secret is too short, or this system is not Linux.
    """
    is_requested = environment.protects_traffic() if protect_traffic is None else protect_traffic
    exposed = None if environment.trusts_network() else exposed_address(specification)
    if not is_requested and (protect_traffic is not None or exposed is None):
        return None
    secret = environment.cluster_secret() if cluster_secret is None else cluster_secret
    if secret is None:
        subject = "Protected traffic" if is_requested else f"Traffic with {exposed} leaves loopback, so it"
        trust = f" Or, on a network that you trust, set {environment.TRUSTED_NETWORK}=1."
        raise errors.AuthenticationError(
            f"{subject} requires a cluster secret, and none is set. Give every task the same "
            f"{environment.CLUSTER_SECRET} or `cluster_secret`; `openssl rand -hex 32` generates one."
            f"{'' if is_requested else trust}"
        )
    if len(secret) < environment.MIN_SECRET_LENGTH:
        raise ValueError(
            f"The cluster secret has {len(secret)} characters, but must have at least "
            f"{environment.MIN_SECRET_LENGTH}. Generate one with `openssl rand -hex 32`."
        )
    if sys.platform != "linux":
        raise ValueError(
            "Protected traffic requires Linux. On this system, use a firewall or a VPN, and set "
            f"{environment.TRUSTED_NETWORK}=1."
        )
    return secret


def start(
    specification: ClusterSpecification,
    secret: str | None,
    peers: Sequence[Task],
    timeout_seconds: float | None = None,
    outage_seconds: float = environment.PATIENCE_SECONDS,
) -> None:
    """Starts this task's TLS proxy if there is a secret, and compares the setting with that of running tasks.

    Args:
        specification: The cluster.
        secret: The result of `required_secret`.
        peers: The tasks to compare with.
        timeout_seconds: How long to wait for each peer to authenticate. None skips peers that do not answer.
        outage_seconds: For how long the job waits for an unreachable chief or ps.

    Raises:
        AuthenticationError: A peer has another secret.
        ConfigurationMismatchError: A peer has another setting.
        StartupTimeoutError: A peer did not authenticate in time.
    """
    proxy, own = tunnel.current, specification.task
    if proxy is None and secret is not None:
        cluster = [address for _, address in specification.members]
        awaited = [address for task, address in specification.members if task.type != "worker"]
        proxy = tunnel.Tunnel(
            str(own), specification.address_of(own), cluster, secret, awaited, outage_seconds
        )
    addresses = {peer: specification.address_of(peer) for peer in peers}
    pending = reachability.ReadinessProbe(addresses, timeout_seconds or 0.0, time.monotonic())
    try:
        with concurrent.futures.ThreadPoolExecutor(_MAX_PROBES, "tfdist_ext_probe") as pool:
            while True:
                probes = {
                    peer: pool.submit(_compare, own, proxy, peer, address)
                    for peer, address in pending.missing.items()
                }
                pending.answered([peer for peer, probe in probes.items() if probe.result()])
                if timeout_seconds is None or not pending.missing:
                    break
                if (waited := pending.waited_seconds(time.monotonic())) >= timeout_seconds:
                    raise errors.StartupTimeoutError(
                        f"{', '.join(pending.names())} did not complete a TLS handshake within {waited:.0f} s. "
                        "Check that the task is running, and that no other program uses its port.",
                        missing=pending.names(),
                        waited_seconds=waited,
                    )
                time.sleep(_BETWEEN_SECONDS)
    except BaseException:
        if proxy is not None and proxy is not tunnel.current:
            proxy.close()
        raise
    tunnel.current = proxy


def _compare(own: Task, proxy: tunnel.Tunnel | None, peer: Task, address: str) -> bool:
    """Raises if `peer` has another setting or secret. Returns False if it has yet to authenticate."""
    if proxy is not None:
        try:
            with proxy.connect(address, _PROBE_SECONDS):
                return True
        except PermissionError:
            raise errors.AuthenticationError(
                f"{peer} at {address} has a different cluster secret than {own}. Give every task the same "
                f"{environment.CLUSTER_SECRET} or `cluster_secret`."
            ) from None
        except TimeoutError:
            return False
        except OSError:
            pass
    # The reply is not authenticated. It only selects an error message, and never turns protection off.
    reply = reachability.greeting(address, _PROBE_SECONDS)
    is_protected = proxy is not None
    if reachability.is_grpc(reply) if is_protected else reply == tunnel_proxy.TLS_REQUIRED:
        here, there = ("on", "off") if is_protected else ("off", "on")
        raise errors.ConfigurationMismatchError(
            f"Protected traffic is {here} for {own} but {there} for {peer} at {address}. Give every task the same "
            f"{environment.TRUSTED_NETWORK}, and the same {environment.PROTECT_TRAFFIC} or `protect_traffic`.",
            field="protect_traffic",
            tasks=(str(own), str(peer)),
            values=(is_protected, not is_protected),
        )
    return not is_protected
