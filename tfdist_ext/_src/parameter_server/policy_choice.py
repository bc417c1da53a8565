"""Chooses the update policy of `fit` and of custom loops."""

from __future__ import annotations

from typing import Any

from tfdist_ext._src.base import compat
from tfdist_ext._src.data import messages
from tfdist_ext._src.parameter_server.data import selection
from tfdist_ext._src.parameter_server.data.worker_dataset import WorkerDataset
from tfdist_ext._src.parameter_server.update_policies.policies import (
    Asynchronous,
    BoundedStaleness,
    EqualParts,
    Synchronous,
)
from tfdist_ext._src.parameter_server.update_policies.rule import Policy

# It has the result of a divided batch, but one worker computes at a time.
SEQUENTIAL = BoundedStaleness(0)


def divides_batch(policy: object) -> bool:
    """Returns whether the pushes of an update are the parts of one batch."""
    return isinstance(policy, Synchronous) and policy.divide_batch


def default(strategy: Any) -> Policy:
    """Returns the policy of `fit` if the user names none. It is exact, unless an argument asks for stale gradients."""
    is_delayed = strategy.fetch_every_steps > 1 or strategy.push_every_steps > 1
    if is_delayed or strategy.warm_start_steps or strategy.delay_compensation is not None:
        return Asynchronous()
    return Synchronous(divide_batch=True)


def of_fit(strategy: Any, dataset: WorkerDataset) -> Policy:
    """Returns the policy that carries out the strategy's on a dataset, if the step can be divided."""
    policy = strategy.update_policy
    if not divides_batch(policy):
        return policy
    if strategy.max_workers == 1:
        return SEQUENTIAL
    if not (dataset.is_one_sequence or dataset.fed_by_chief):
        return _sequential(
            "each worker has a dataset of its own",
            "pass one `tf.data.Dataset` without sharding options, or name an update policy",
        )
    if not selection.can_divide(dataset.element_spec):
        return _sequential(
            "the components of a batch do not all have examples along their first axis",
            "name an update policy",
        )
    return EqualParts(policy.num_backup_workers) if compat.is_op_determinism_enabled() else policy


def of_custom_loops(named: Policy | None) -> Policy:
    """Returns the policy of a `ClusterCoordinator`, which by default is asynchronous, as in TensorFlow."""
    if divides_batch(named):
        return _sequential(
            "a scheduled step cannot be divided", "train with `fit`, or name another update policy"
        )
    return Asynchronous() if named is None else named


def _sequential(cause: str, remedy: str) -> Policy:
    messages.warn_once(
        f"One worker at a time computes a whole batch, because {cause}. Only speed is affected. To use all workers, "
        f"{remedy}."
    )
    return SEQUENTIAL
