"""Determines whether this process is an evaluator task."""

from __future__ import annotations

from typing import TYPE_CHECKING

from tfdist_ext._src.base import errors
from tfdist_ext._src.cluster import environment
from tfdist_ext._src.cluster.discovery import launchers
from tfdist_ext._src.cluster.discovery.resolver import resolve

if TYPE_CHECKING:
    import tensorflow as tf


def evaluator_name(strategy: tf.distribute.Strategy) -> str | None:
    """Returns the name of this task if it is an evaluator, and None otherwise."""
    resolver = strategy.cluster_resolver
    if resolver is not None:
        return f"evaluator:{resolver.task_id}" if resolver.task_type == "evaluator" else None
    if environment.tf_config() is None and launchers.several_ranks():
        return None  # All ranks are workers, and `resolve` would wait for them.
    try:
        task = resolve().task
    except errors.ClusterSpecError:
        return None  # A single-process program does not depend on a valid cluster.
    return str(task) if task.type == "evaluator" else None
