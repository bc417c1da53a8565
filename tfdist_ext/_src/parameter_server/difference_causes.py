"""Finds what makes training on parameter servers differ from one process; see `step/keras/differences.py`."""

from __future__ import annotations

from typing import Any

import tensorflow as tf

from tfdist_ext._src.parameter_server.data.worker_dataset import WorkerDataset
from tfdist_ext._src.parameter_server.update_policies.policies import BoundedStaleness, Synchronous
from tfdist_ext._src.step.keras import difference_causes, differences

_SEQUENTIAL = "remove the update policy"


def note_updates(strategy: Any) -> None:
    """Notes the options under which an update is not that of the next batch on the latest weights."""
    for name in ("fetch_every_steps", "push_every_steps"):
        if getattr(strategy, name) > 1:
            differences.note(f"`{name}` delays updates", "remove it")
    if strategy.max_workers > 1 and (cause := _effect_of(strategy.update_policy, strategy.max_workers)):
        differences.note(cause, _SEQUENTIAL)
    policy = strategy.update_policy
    drops = isinstance(policy, Synchronous) and policy.num_backup_workers and not policy.divide_batch
    if drops and not strategy.requeue_dropped:
        differences.note("the examples of late batches are skipped", "remove `requeue_dropped=False`")


def _effect_of(policy: object, num_workers: int) -> str | None:
    if isinstance(policy, Synchronous):
        if policy.divide_batch:
            return None
        if policy.num_backup_workers:
            return "each update uses the batches of the fastest workers"
        return f"each update combines {num_workers} batches"
    if isinstance(policy, BoundedStaleness) and (policy.max_staleness, policy.clock) == (0, "version"):
        return None
    return "updates are asynchronous"


def note_input(dataset: WorkerDataset) -> None:
    """Notes training data that the workers do not read as one sequence of batches."""
    if dataset.is_one_sequence or dataset.num_shards == 1:
        return
    policy = "FUNCTION"
    if len(dataset.source_datasets) == 1:
        option = dataset.source_datasets[0].options().experimental_distribute.auto_shard_policy
        policy = "OFF" if option == tf.data.experimental.AutoShardPolicy.OFF else "EXAMPLE"
    difference_causes.note_sharding(policy)
