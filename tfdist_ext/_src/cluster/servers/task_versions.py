"""Checks that the parameter servers and workers of a job run the chief's version of the package."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Mapping, Sequence

from absl import logging

from tfdist_ext._src.base import package
from tfdist_ext._src.base.daemon_threads import DaemonThread
from tfdist_ext._src.cluster.checks import preflight
from tfdist_ext._src.cluster.servers import control
from tfdist_ext._src.cluster.specification import Task


def check_task_versions(
    chief: Task,
    tasks: Sequence[Task],
    ping: Callable[[Task], Mapping[str, object]] = control.ping,
    timeout_seconds: float = 30.0,
) -> dict[Task, Mapping[str, object]]:
    """Compares the versions of serving tasks with the chief's, and warns about tasks that do not respond.

    Runs on: chief, once it is connected.

    Args:
        chief: This task.
        tasks: The parameter servers and workers.
        ping: Returns the identity of a task.
        timeout_seconds: Timeout for all responses.

    Returns:
        The identities that the tasks have reported.

    Raises:
        ConfigurationMismatchError: A task runs another version.
    """
    import tensorflow as tf

    versions: dict[Task, object] = {chief: package.VERSION}
    identities: dict[Task, Mapping[str, object]] = {}

    def ask(task: Task) -> None:
        with contextlib.suppress(tf.errors.OpError):
            try:
                identities[task] = ping(task)
                versions[task] = identities[task].get("tfdist_ext_version", "unknown")
            except tf.errors.InvalidArgumentError:
                # A plain `tf.distribute.Server` runs none of this package's code, so it suits every version.
                versions[task] = versions[chief]

    # TensorFlow's calls have no deadline, so each one runs in a thread that can be abandoned.
    threads = [DaemonThread(target=ask, args=(task,), name="tfdist_ext-version") for task in tasks]
    for thread in threads:
        thread.start()
    deadline = time.monotonic() + timeout_seconds
    for thread in threads:
        thread.join(max(0.0, deadline - time.monotonic()))
    known = dict(versions)
    preflight.check_records(
        [{"task": str(task), "tfdist_ext_version": known[task]} for task in (chief, *tasks) if task in known]
    )
    if unknown := [str(task) for task in tasks if task not in known]:
        logging.warning(
            "Could not check the version of tfdist_ext on %s. All tasks must run the same version.",
            ", ".join(unknown),
        )
    return {task: identities[task] for task in tasks if task in identities}
