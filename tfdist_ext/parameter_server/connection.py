"""Which cluster is this process connected to?

One, for good: connecting again makes the variables of other strategies unusable.
"""

from __future__ import annotations

import dataclasses
from typing import Any

from absl import logging

from tfdist_ext import compat
from tfdist_ext.cluster import ClusterSpecification, environment, listeners, server


@dataclasses.dataclass(frozen=True)
class Connection:
    """A cluster that this process is connected to.

    Attributes:
        specification: The cluster.
        server_def: TensorFlow's description of it, for connecting to a task again.
    """

    specification: ClusterSpecification
    server_def: Any


_connection: Connection | None = None


def require_one_cluster(specification: ClusterSpecification) -> None:
    """Refuses a second cluster.

    Raises:
        RuntimeError: This process is connected to another one.
    """
    if _connection is not None and _connection.specification != specification:
        raise RuntimeError(
            "This process is connected to another cluster already; connecting to a second one would make its "
            "variables unusable. Use one cluster per process."
        )
    if _connection is None and compat.is_context_initialized():
        logging.warning(
            "TensorFlow operations ran before the ParameterServerStrategy was created. Connecting to the cluster "
            "makes existing tensors and variables unusable (not datasets); create the strategy first."
        )


def connect(specification: ClusterSpecification, cluster_spec, chief: str, protocol: str) -> Connection:
    """Connects this process, the chief, to its workers and parameter servers, if it is not connected yet.

    Args:
        specification: The cluster.
        cluster_spec: The same as a `tf.train.ClusterSpec`.
        chief: Name of the job of this process.
        protocol: For instance "grpc".
    """
    global _connection
    # TensorFlow's own settings for this strategy: calls block their thread, one at a time for each worker.
    environment.set_variable("TF_ENABLE_EAGER_CLIENT_STREAMING_ENQUEUE", "False")
    environment.set_variable("TF_PS_DISABLE_ASYNC_EXECUTOR_GLOBALLY", "True")
    if _connection is None:
        # The ps see each other as well, because an apply waits for what all of them have received.
        visible = {"worker": ["/job:ps", f"/job:{chief}"], "ps": ["/job:ps", "/job:worker", f"/job:{chief}"]}
        if not environment.forbids_memory_growth():
            # Otherwise the chief takes the memory of GPUs that the workers of its host need.
            environment.set_variable(environment.GPU_GROWTH, "true")
        with listeners.starting(server.addresses_of(cluster_spec), [cluster_spec.task_address(chief, 0)]):
            compat.connect_to_cluster(cluster_spec, protocol, visible)
        _connection = Connection(specification, compat.whole_server_def())
    return _connection
