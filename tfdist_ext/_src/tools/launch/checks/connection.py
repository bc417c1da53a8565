"""Does an address answer?"""

from __future__ import annotations

import concurrent.futures
import contextlib
import dataclasses
import socket
import threading
import time
from collections.abc import Iterator, Sequence

from tfdist_ext._src.cluster.addresses import is_loopback, same_place, split_address
from tfdist_ext._src.cluster.servers.reachability import greeting
from tfdist_ext._src.cluster.specification import Task

ANSWERS = "answers"
REFUSED = "refused"
TIMEOUT = "timeout"
NAME_UNKNOWN = "name unknown"
_POLL_SECONDS = 0.1
_CLOSE_SECONDS = 2.0

ADVICE = {
    REFUSED: (
        "the host is reachable, but nothing listens on the port: start that task, run this command there at the same "
        "time, or correct the port"
    ),
    TIMEOUT: "a firewall, a wrong address, or a machine that is off",
    NAME_UNKNOWN: "the host name does not resolve here: correct it, or use the IP address",
}


@dataclasses.dataclass(frozen=True)
class Probe:
    """What one address said.

    Attributes:
        task: Whose address it is.
        address: The `"host:port"`.
        outcome: `"answers"`, `"refused"`, `"timeout"`, `"name unknown"`, or the system's own words.
        seconds: How long it took.
    """

    task: Task
    address: str
    outcome: str
    seconds: float


def probe_all(
    members: Sequence[tuple[Task, str]], *, timeout_seconds: float, retry_seconds: float = 0.0
) -> list[Probe]:
    """Tries a TCP connection to every address, all at the same time.

    Args:
        members: Tasks and their addresses.
        timeout_seconds: Deadline of each connection.
        retry_seconds: How long to repeat refused connections, for tasks that start later.

    Returns:
        One outcome each, in the same order.
    """
    if not members:
        return []
    deadline = time.monotonic() + retry_seconds

    def probe(member: tuple[Task, str]) -> Probe:
        while (found := _probe(*member, timeout_seconds)).outcome == REFUSED and time.monotonic() < deadline:
            time.sleep(_POLL_SECONDS)
        return found

    with concurrent.futures.ThreadPoolExecutor(min(len(members), 64)) as pool:
        return list(pool.map(probe, members))


def is_job_running(addresses: Sequence[str], timeout_seconds: float) -> bool:
    """Returns whether a task replies at any of the addresses. `answering` sends no reply."""
    with concurrent.futures.ThreadPoolExecutor(64) as pool:
        of_grpc = pool.map(lambda address: greeting(address, timeout_seconds), addresses)
        # A worker with a secret replies only to what begins like ZeroMQ's greeting.
        of_workers = pool.map(lambda address: greeting(address, timeout_seconds, own=b"\xff"), addresses)
        return any(of_grpc) or any(of_workers)


@contextlib.contextmanager
def answering(address: str, num_probes: int, wait_seconds: float) -> Iterator[None]:
    """Accepts connections at a task's address. The context ends after `num_probes` of them, or after the wait.

    Raises:
        OSError: The port is not available.
    """
    host, port = same_place(address)
    is_dual = not is_loopback(address) and socket.has_dualstack_ipv6()
    family = socket.AF_INET6 if is_dual or ":" in host else socket.AF_INET
    host = host if is_loopback(address) else ""
    deadline = time.monotonic() + wait_seconds
    with socket.create_server(
        (host, port), family=family, backlog=2 * num_probes, dualstack_ipv6=is_dual
    ) as listener:

        def accept() -> None:
            with contextlib.suppress(OSError):
                remaining = num_probes
                while remaining and (seconds := deadline - time.monotonic()) > 0:
                    listener.settimeout(seconds)
                    with listener.accept()[0] as connection, contextlib.suppress(OSError):
                        connection.settimeout(_CLOSE_SECONDS)
                        remaining -= not connection.recv(1)  # Unlike `is_job_running`, a probe sends nothing.

        thread = threading.Thread(target=accept, name="tfdist_ext doctor", daemon=True)
        thread.start()
        yield
        thread.join()


def _probe(task: Task, address: str, timeout_seconds: float) -> Probe:
    started = time.monotonic()
    try:
        with socket.create_connection(split_address(address), timeout=timeout_seconds):
            outcome = ANSWERS
    except socket.gaierror:
        outcome = NAME_UNKNOWN
    except ConnectionRefusedError:
        outcome = REFUSED
    except TimeoutError:
        outcome = TIMEOUT
    except OSError as error:
        outcome = error.strerror or str(error)
    return Probe(task, address, outcome, time.monotonic() - started)
