"""Implements `keras.distribution` for the TensorFlow backend, on which Keras accepts a distribution and ignores it."""

from __future__ import annotations

import contextlib
import functools
import secrets

import keras
import tensorflow as tf
from absl import logging

from tfdist_ext import compat, errors, process_exit
from tfdist_ext.cluster.resolver import from_environment
from tfdist_ext.keras_seams import hooks
from tfdist_ext.scripts import seeds, whole_script
from tfdist_ext.scripts.turns import Turns
from tfdist_ext.strategies import strategy_from_environment

_is_ours = False


@functools.cache
def install() -> None:
    """Makes `set_distribution` take effect."""
    compat.before_setting_distribution(_set_distribution)


def initialize(
    job_addresses: str | None = None, num_processes: int | None = None, process_id: int | None = None
) -> None:
    """Connects to the cluster of the environment, and distributes the models that are created from now on.

    Raises:
        ClusterSpecError: The arguments describe another cluster.
    """
    cluster, _ = from_environment()
    size, rank = (1, 0) if cluster is None else (cluster.world_size, cluster.rank)
    if num_processes not in (None, size) or process_id not in (None, rank) or (job_addresses and size == 1):
        raise errors.ClusterSpecError(
            "On TensorFlow, `keras.distribution.initialize` takes the cluster from TF_CONFIG, Slurm or mpirun, which "
            f"make this process task {rank} of {size}. Set TF_CONFIG, and call it without arguments."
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
            "`DataParallel(auto_shard_dataset=False)` is unsupported on TensorFlow. Give every worker the whole "
            "dataset, or use `distribute_datasets_from_function` of `tfdist_ext.MultiWorkerMirroredStrategy`."
        )


def connect() -> None:
    """Creates the strategy, unless the script has one. This must precede the first use of GPUs."""
    global _is_ours
    if whole_script.current is not None or tf.distribute.has_strategy() or hooks.HookedStrategy.was_created:
        return
    strategy = strategy_from_environment()
    group = whole_script.fixed_group(strategy)
    seed = seeds.agree(group, secrets.randbelow(2**31), is_given=False, directory=None)
    # Seeds that the script has set stay, and the leader's Python and NumPy streams continue on all workers.
    if group is not None and compat.global_seed() is None:
        tf.random.set_seed(seed)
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
