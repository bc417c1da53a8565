"""Implements `keras.distribution` for the TensorFlow backend, on which Keras accepts a distribution and ignores it."""

from __future__ import annotations

import contextlib
import functools
import secrets
import sys

import keras
import tensorflow as tf
from absl import logging

from tfdist_ext._src.base import compat, errors, process_exit, task_comparison
from tfdist_ext._src.cluster import environment
from tfdist_ext._src.cluster.discovery.resolver import from_environment
from tfdist_ext._src.cluster.host.tpu_chips import check_one_process
from tfdist_ext._src.collectives.process_group import ProcessGroup
from tfdist_ext._src.step.keras import hooks
from tfdist_ext._src.tools.scripts import seeds, whole_script
from tfdist_ext._src.tools.scripts.files import call_sites
from tfdist_ext._src.tools.scripts.turns import Turns
from tfdist_ext._src.tools.strategies.from_environment import strategy_from_environment

_WHOLE_INPUT = (
    "Give every worker the whole dataset, or use `distribute_datasets_from_function` of "
    "`tfdist_ext.MultiWorkerMirroredStrategy`."
)

_is_ours = False
_shards: _ShardGuard | None = None


class _ShardGuard:
    """Keeps the leader's input from replacing shards that a script selects with `data_shard_id`.

    The workers of a script normally take the leader's Python input if theirs differs. Once any of them has read its
    shard ID, differing input is left to the strategy's check, which raises an error.
    """

    def __init__(self, group: ProcessGroup):
        self._group = group
        self._was_read = self._follows_leader = False

    def read_id(self) -> int:
        if self._follows_leader:
            site = call_sites.find(sys._getframe(2))  # The property.
            if site is not None and site.is_in_graph:
                raise NotImplementedError(
                    f"Input cannot depend on `data_shard_id` on TensorFlow. {_WHOLE_INPUT}"
                )
        if not (self._was_read or self._group.rank):
            logging.warning(
                "Do not shard input by `data_shard_id`: the strategy divides each batch. %s", _WHOLE_INPUT
            )
        self._was_read = True
        return self._group.rank

    def may_have_sharded_input(self) -> bool:
        self._follows_leader = task_comparison.is_true_everywhere(
            self._group, not self._was_read, name="script/shards"
        )
        return not self._follows_leader


@functools.cache
def install() -> None:
    """Makes `set_distribution` take effect."""
    compat.before_setting_distribution(_set_distribution)
    compat.describe_data_parallel(_property)


def _property(name: str) -> int | None:
    """Returns a property of `DataParallel`, or None if Keras' value for one process applies."""
    script = whole_script.current
    if script is None:
        return None
    group = whole_script.fixed_group(script.strategy)
    if group is None or _shards is None:
        if script.is_distributed and not isinstance(script.strategy, whole_script.OF_ONE_PROCESS):
            message = "Without a fixed group of workers, `DataParallel` describes one process that has all the input."
            logging.log_first_n(logging.WARNING, message, 1)
        return None
    if name == "data_shard_id":
        return _shards.read_id()
    return group.size if name == "num_processes" else script.strategy.num_replicas_in_sync


def initialize(
    job_addresses: str | None = None, num_processes: int | None = None, process_id: int | None = None
) -> None:
    """Connects to the cluster of the environment, and distributes the models that are created from now on.

    Raises:
        ClusterSpecError: The arguments, which default to Keras' environment variables, describe another cluster.
    """
    cluster, _ = from_environment()
    size = 1 if cluster is None else cluster.world_size
    rank = 0 if cluster is None else cluster.rank
    is_size_given = bool(num_processes or environment.variable("KERAS_DISTRIBUTION_NUM_PROCESSES"))
    for name, argument, fits in (
        ("num_processes", num_processes, lambda text: text == str(size)),
        ("process_id", process_id, lambda text: text == str(rank)),
        # Addresses imply several processes, unless their number is given.
        ("job_addresses", job_addresses, lambda text: size > 1 or is_size_given),
    ):
        variable = f"KERAS_DISTRIBUTION_{name.upper()}"
        source, value = (
            (variable, environment.variable(variable)) if argument is None else (name, str(argument))
        )
        if value and not fits(value.strip()):
            raise errors.ClusterSpecError(
                f"`keras.distribution.initialize` got {source}={value}. On TensorFlow, it takes the cluster from "
                f"TF_CONFIG, Slurm or mpirun, which make this process task {rank} of {size}. Set TF_CONFIG instead, "
                "or start the script with `tfdist-ext run`."
            )
    install()
    _distribute()


def _set_distribution(distribution: object) -> None:
    if isinstance(distribution, keras.distribution.DataParallel):
        if _distribute():
            _check(distribution)
    elif isinstance(distribution, keras.distribution.ModelParallel):
        raise NotImplementedError(
            "`keras.distribution.ModelParallel` is unsupported on TensorFlow. To divide a model among workers, pass "
            "`shard_weights=True` to `tfdist_ext.MultiWorkerMirroredStrategy`, or run "
            "`tfdist-ext train --shard-weights`."
        )
    elif _is_ours and whole_script.current is not None:
        whole_script.current.leave_scope()


def _check(distribution: keras.distribution.DataParallel) -> None:
    assert whole_script.current is not None
    used = tf.distribute.get_strategy().extended.worker_devices
    if distribution.device_mesh.devices.size < len(used):
        logging.warning(
            "`DataParallel` uses all %d devices of this process. Select fewer with CUDA_VISIBLE_DEVICES.",
            len(used),
        )
    if not distribution.auto_shard_dataset and whole_script.fixed_group(whole_script.current.strategy):
        whole_script.current.leave_scope()
        raise NotImplementedError(
            f"`DataParallel(auto_shard_dataset=False)` is unsupported on TensorFlow. {_WHOLE_INPUT}"
        )


def connect() -> None:
    """Creates the strategy, unless the script has one. This must precede the first use of GPUs."""
    global _shards
    if whole_script.current is None and not (
        tf.distribute.has_strategy() or hooks.HookedStrategy.was_created
    ):
        _create_strategy()
    script = whole_script.current
    if _shards is None and script is not None and (group := whole_script.fixed_group(script.strategy)):
        _shards = _ShardGuard(group)
        script.strategy.extended.may_have_sharded_input = _shards.may_have_sharded_input


def _create_strategy() -> None:
    global _is_ours
    check_one_process(
        from_environment()[0],
        for_cpus="To train on CPUs instead, set TPU_LOAD_LIBRARY=0 and unset TPU_NAME.",
        for_pods="For the whole pod, set TPU_NAME to its name and TPU_LOAD_LIBRARY=0, and replace `DataParallel` "
        "with the scope of `tfdist_ext.strategy_from_environment(match_single_device=False)`.",
    )
    strategy = strategy_from_environment()
    group = whole_script.fixed_group(strategy)
    seed = seeds.agree(group, secrets.randbelow(2**31), is_given=False, directory=None)
    # Seeds that the script has set stay, and the leader's Python and NumPy streams continue on all workers.
    if group is not None and compat.global_seed() is None:
        seeds.set_in_tensorflow(seed, is_stored=False)
    _is_ours = True
    script = whole_script.WholeScript(strategy, seed)
    if group is None:
        script.randomness.close()
    script.randomness.align()
    if script.turns is not None:
        # Earlier handlers belong to code that ran without turns, and may remove files that the others still need.
        process_exit.before_existing_handlers(functools.partial(_let_others_finish, script.turns))
        script.turns.part()


def _distribute() -> bool:
    """Enters the scope, and returns whether there is one."""
    connect()
    script = whole_script.current
    if script is not None and (script.is_in_scope or not tf.distribute.has_strategy()):
        script.enter_scope()
    if script is None or not script.is_in_scope:
        logging.log_first_n(
            logging.WARNING,
            "`keras.distribution` is ignored, because the script creates its own strategy.",
            1,
        )
        return False
    return True


def _let_others_finish(turns: Turns) -> None:
    if (error := process_exit.uncaught_error()) is not None:
        turns.explain(error)
    else:
        with contextlib.suppress(errors.CollectiveError):
            turns.stop()
    turns.files.state.put("leaving", True)
