"""Which strategy should this process train under?"""

from __future__ import annotations

import inspect
from collections.abc import Mapping
from typing import Any

import tensorflow as tf
from absl import logging

from tfdist_ext._src.cluster.discovery import choice as choices
from tfdist_ext._src.cluster.discovery.choice import StrategyChoice, Surroundings, choose
from tfdist_ext._src.cluster.discovery.resolver import from_environment
from tfdist_ext._src.cluster.host.gpus import take_own_gpus
from tfdist_ext._src.cluster.host.tpu_chips import find_tpu
from tfdist_ext._src.parameter_server.strategy import ParameterServerStrategy
from tfdist_ext._src.synchronous.gpu_memory import let_memory_grow
from tfdist_ext._src.synchronous.local_devices import num_logical
from tfdist_ext._src.synchronous.mirrored import MirroredStrategy
from tfdist_ext._src.synchronous.multi_worker import MultiWorkerMirroredStrategy
from tfdist_ext._src.synchronous.tpu import tpu_connection
from tfdist_ext._src.synchronous.tpu.strategy import TPUStrategy


def choice_from_environment(*, tpu: str | None = None) -> StrategyChoice:
    """Returns the choice of `strategy_from_environment` without creating a strategy or connecting.

    Runs on: every task.

    Args:
        tpu: Name or address of a TPU, or `"local"`; by default what the environment names, or the chips that are
            in this machine.

    Returns:
        The choice; `print` it for the reason.

    Raises:
        ClusterSpecError: TF_CONFIG describes no usable cluster.

    Example:
        >>> choice_from_environment(tpu="grpc://10.0.0.2:8470").kind
        'tpu'
    """
    source = "the argument `tpu`"
    if tpu is None:
        tpu, source = find_tpu()
    cluster, cluster_source = from_environment()
    take_own_gpus()
    let_memory_grow()
    return choose(
        Surroundings(
            tpu=tpu,
            tpu_source=source,
            cluster=cluster,
            cluster_source=cluster_source,
            num_gpus=num_logical("GPU"),
            num_cpus=max(1, num_logical("CPU")),
        )
    )


def strategy_from_environment(
    *, tpu: str | None = None, update_policy=None, **options: Any
) -> tf.distribute.Strategy:
    """Creates the strategy that suits the environment, and logs the reason.

    In this order: a TPU, parameter servers (TF_CONFIG with a ps job), several workers (TF_CONFIG, or Slurm's variables
    where `srun` has started several tasks), the GPUs of this process, logical CPU devices that the program made, one
    device. On a ps or a worker of parameter servers it serves
    and does not return, as `ParameterServerStrategy` does. Memory of GPUs grows as needed.

    Runs on: every task of the job, with the same arguments.

    Args:
        tpu: Name or address of a TPU, or `"local"`; by default what the environment names, or the chips that are
            in this machine.
        update_policy: The update policy, if the cluster has parameter servers; see `ParameterServerStrategy`.
        **options: Constructor arguments, such as `all_reduce` or `insecure`. The selected strategy receives those
            that it accepts; arguments of the other strategies are ignored.

    Returns:
        `TPUStrategy`, `ParameterServerStrategy`, `MultiWorkerMirroredStrategy` or `MirroredStrategy`.

    Raises:
        TypeError: No strategy accepts one of the `options`.
        TPUUnavailableError: A TPU is configured but unavailable.
        ClusterSpecError: TF_CONFIG describes no usable cluster.

    Example:
        >>> strategy = strategy_from_environment()  # doctest: +SKIP
        >>> with strategy.scope():  # doctest: +SKIP
        ...     model = make_model()
    """
    kinds = (MirroredStrategy, MultiWorkerMirroredStrategy, ParameterServerStrategy)
    local, workers, servers = (_accepted_by(kind, options) for kind in kinds)
    if unknown := sorted(options.keys() - {*local, *workers, *servers}):
        raise TypeError(f"strategy_from_environment() got an unexpected keyword argument {unknown[0]!r}.")
    choice = choice_from_environment(tpu=tpu)
    logging.info("%s", choice)
    if choice.tpu is not None:
        return TPUStrategy(tpu_connection.connect(choice.tpu), **_accepted_by(TPUStrategy, options))
    if choice.kind == choices.PARAMETER_SERVERS:
        given = {} if update_policy is None else {"update_policy": update_policy}
        return ParameterServerStrategy(**given, **servers)
    if choice.kind == choices.MULTI_WORKER:
        return MultiWorkerMirroredStrategy(**workers)
    strategy = MirroredStrategy(**local)
    strategy.note_that_it_was_made_alone()
    return strategy


def _accepted_by(strategy: type, options: Mapping[str, Any]) -> dict[str, Any]:
    names = inspect.signature(strategy).parameters.keys() - {"cluster_resolver"}
    return {name: value for name, value in options.items() if name in names}
