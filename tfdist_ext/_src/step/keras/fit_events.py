"""Emits the events `fit_described` and `fit_ended`, which give step times the context that advice needs."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Sequence

import keras
import tensorflow as tf

from tfdist_ext._src.base import compat, events
from tfdist_ext._src.sharding.storage import Storage, storage_of, storages_of
from tfdist_ext._src.step.inputs import shard_requests
from tfdist_ext._src.step.inputs.input_kinds import input_kind
from tfdist_ext._src.step.loop import loop as loops


def describe(
    loop: loops.Loop,
    *,
    num_workers: int,
    traffic_options: Sequence[str],
    overhead_phases: Sequence[str],
    num_hosts: int | None = None,
    may_shard_files: bool = False,
) -> None:
    """Emits `fit_described` for a built model.

    Args:
        loop: The `fit`.
        num_workers: The number of workers that train.
        traffic_options: The arguments with which the strategy could reduce its traffic further.
        overhead_phases: The timed phases that one process would not have. Empty if this task's times cannot be
            compared with one process, or if another task compares them.
        num_hosts: The number of hosts, if the workers know it. By default, their addresses decide.
        may_shard_files: Whether the strategy supports the `FILE` policy.
    """
    model = loop.model
    tables = {
        id(variable)
        for layer in compat.layers_of(model)
        if isinstance(layer, keras.layers.Embedding)
        for variable in layer.weights
    }
    dense = [v for v in model.trainable_variables if id(v) not in tables and not storage_of(v).has_keys]
    events.emit(
        "fit_described",
        input=input_kind(loop.arguments.get("x")),
        rereads_files=may_shard_files and _rereads_files(loop.arguments.get("x")),
        variable_bytes=sum(map(_num_bytes, model.trainable_variables)),
        dense_bytes=sum(map(_num_bytes, dense)),
        steps_per_execution=int(model.steps_per_execution),
        num_workers=num_workers,
        num_hosts=num_hosts or _num_hosts(loop.strategy),
        traffic_options=list(traffic_options),
        overhead_phases=list(overhead_phases),
    )


def _rereads_files(given: object) -> bool:
    if not isinstance(given, tf.data.Dataset) or shard_requests.is_requested(given):
        return False
    policy = given.options().experimental_distribute.auto_shard_policy
    return policy != tf.data.experimental.AutoShardPolicy.FILE and compat.reads_files(given)


def is_undivided(model: keras.Model) -> bool:
    """Returns whether no variable or slot of a model is sharded. Otherwise it may not fit in one process."""
    return all(type(storage) is Storage for storage in storages_of(model.weights, model.optimizer))


@contextlib.contextmanager
def reporting_end() -> Iterator[None]:
    """Emits `fit_ended` on exit if the current loop is a `fit`."""
    loop = loops.current()
    try:
        yield
    finally:
        if loop is not None and loop.kind == "fit":
            events.emit("fit_ended", model=loop.model.name)


def _num_hosts(strategy: tf.distribute.Strategy) -> int:
    """Returns the number of different host names in the cluster, or 0 if it has no addresses."""
    resolver = strategy.cluster_resolver
    jobs = {} if resolver is None else resolver.cluster_spec().as_dict()
    addresses = tf.nest.flatten([tasks for job, tasks in jobs.items() if job != "evaluator"])
    return len({address.rpartition(":")[0] for address in addresses})


def _num_bytes(variable: keras.Variable) -> int:
    return (tf.TensorShape(variable.shape).num_elements() or 0) * tf.as_dtype(variable.dtype).size
