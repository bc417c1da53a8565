"""Cluster discovery, validation and server lifecycle. Importing this module does not import TensorFlow."""

from tfdist_ext._src.cluster.discovery.choice import StrategyChoice, Surroundings, choose
from tfdist_ext._src.cluster.discovery.resolver import as_tf_resolver, resolve
from tfdist_ext._src.cluster.discovery.slurm import from_slurm
from tfdist_ext._src.cluster.discovery.tf_config import from_tf_config, to_tf_config
from tfdist_ext._src.cluster.host.tpu_chips import find_tpu
from tfdist_ext._src.cluster.specification import ClusterSpecification, Task
from tfdist_ext._src.parameter_server.in_process_cluster import in_process
from tfdist_ext._src.parameter_server.serving import ServingExit, serve_until_chief_ends

__all__ = [
    "ClusterSpecification",
    "ServingExit",
    "StrategyChoice",
    "Surroundings",
    "Task",
    "as_tf_resolver",
    "choose",
    "find_tpu",
    "from_slurm",
    "from_tf_config",
    "in_process",
    "resolve",
    "serve_until_chief_ends",
    "to_tf_config",
]
