"""Keeps parameter server jobs with different cluster secrets apart when their traffic is not protected.

This prevents accidents, such as a stale address in TF_CONFIG. It does not stop an attacker, who can run code in any
server that admits the connection.
"""

from __future__ import annotations

import contextlib
import queue
import threading
import time

from tfdist_ext._src.base import errors
from tfdist_ext._src.base.daemon_threads import DaemonThread
from tfdist_ext._src.cluster.security import listeners
from tfdist_ext._src.cluster.servers import control, reachability
from tfdist_ext._src.cluster.specification import ClusterSpecification, Task

_ATTEMPT_SECONDS = 10.0
_BETWEEN_SECONDS = 0.5


def check_task(specification: ClusterSpecification, task: Task) -> bool:
    """Compares the secret of a ps or worker with this task's, and returns False if it did not respond.

    Raises:
        AuthenticationError: The task belongs to another job.
    """
    address = specification.address_of(task)
    listeners.bypass_proxies([address])
    answer = control.ask(address, control.IDENTIFY, _ATTEMPT_SECONDS)
    if answer is not None:
        control.require_same_job(answer, f"{task} at {address}", str(specification.task))
    return answer is not None


def check_running_job(specification: ClusterSpecification) -> None:
    """Fails a worker that starts beside the running chief and ps of another job.

    Only the error message depends on this. A chief checks each worker before it connects.

    Raises:
        AuthenticationError: The first ps belongs to another job.
    """
    tasks = Task("chief", 0), Task("ps", 0)
    if specification.has_parameter_servers and all(
        reachability.answers(specification.address_of(task)) for task in tasks
    ):
        check_task(specification, tasks[1])


def check_all_tasks(specification: ClusterSpecification, timeout_seconds: float) -> None:
    """Waits until every ps and worker has confirmed the chief's secret. Runs before the chief connects to them.

    Raises:
        AuthenticationError: A task belongs to another job.
        StartupTimeoutError: A task did not respond in time.
    """
    addresses = {task: address for task, address in specification.members if task.type in ("ps", "worker")}
    listeners.bypass_proxies(addresses.values())
    pending = reachability.ReadinessProbe(addresses, timeout_seconds, time.monotonic())
    results: queue.SimpleQueue[Task | Exception] = queue.SimpleQueue()
    is_over = threading.Event()

    def check(task: Task) -> None:
        try:
            while not check_task(specification, task):
                if is_over.wait(_BETWEEN_SECONDS):
                    return
            results.put(task)
        except Exception as error:
            results.put(error)

    for task in addresses:
        DaemonThread(target=check, args=(task,), name="tfdist_ext-job-check").start()
    try:
        while pending.missing:
            with contextlib.suppress(queue.Empty):
                if isinstance(result := results.get(timeout=_BETWEEN_SECONDS), Exception):
                    raise result
                pending.answered([result])
                continue
            if (waited := pending.waited_seconds(time.monotonic())) >= timeout_seconds:
                raise errors.StartupTimeoutError(
                    f"{', '.join(pending.names())} did not respond within {waited:.0f} s. Check that the task is "
                    "running as this user, and that no other program uses its port.",
                    missing=pending.names(),
                    waited_seconds=waited,
                )
            if waited >= _ATTEMPT_SECONDS and (words := pending.words(time.monotonic())):
                reachability.to_standard_error(words)
    finally:
        is_over.set()
