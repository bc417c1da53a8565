"""Checks that workers which compute a batch together were given the same input."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import numpy as np
import tensorflow as tf

from tfdist_ext._src.base import errors
from tfdist_ext._src.collectives.host_ops import HostCollectives
from tfdist_ext._src.data import messages
from tfdist_ext._src.data.replicas import replica_values
from tfdist_ext._src.step.inputs import batches
from tfdist_ext._src.synchronous.worker_groups import WorkerGroups

# Different processors may round the input of a layer differently, by a few units in the last place.
_ROUNDING_UNITS = 16
_EPSILONS = {tf.bfloat16: 2.0**-7, tf.float16: 2.0**-10, tf.float32: 2.0**-23}


def checking(groups: WorkerGroups, predict: Callable[[list[Any]], Any]) -> Callable[[list[Any]], Any]:
    """Returns a function of a list of batches that compares them across the workers, and then calls `predict`."""

    def checked(given: list[Any]) -> Any:
        for batch in given:
            rows = replica_values.rows_of(batch)
            if groups.model is not None:  # These workers all compute the same examples.
                _check(groups.model, [_digest(batch), 0])
            if groups.data is not None and rows is not None:
                size = rows.numpy().sum() if tf.executing_eagerly() else tf.reduce_sum(rows)
                _check(groups.data, [replica_values.digest_of(batch), size])
            elif groups.data is not None:
                _check(groups.data, [_digest(batch), 0])
        return predict(given)

    return predict if groups.world is None else checked


def check_end(groups: WorkerGroups) -> None:
    """Takes the place of another batch, so that workers whose input is longer get an error instead of waiting."""
    for host in filter(None, (groups.model, groups.data)):
        _check(host, [-1, -1])


def _digest(batch: Any) -> tf.Tensor:
    leaves = [leaf for leaf in tf.nest.flatten(batch) if not batches.is_optional(leaf)]
    return batches.digest(leaves)


def check_activations(host: HostCollectives, tensor: tf.Tensor) -> None:
    """Compares the input of a layer that is split over some workers, up to rounding."""
    flat = tf.cast(tf.reshape(tf.stop_gradient(tensor), [-1]), tf.float64)
    weights = tf.cos(tf.range(tf.size(flat), dtype=tf.float64))
    epsilon = _EPSILONS.get(tensor.dtype, 2.0**-40)
    # Independent rounding errors add up like a random walk.
    tolerance = _ROUNDING_UNITS * epsilon * tf.norm(flat)
    _check(host, [tf.reduce_sum(flat * weights)], tolerance)


def _check(
    host: HostCollectives, summary: Sequence[tf.Tensor | int], tolerance: tf.Tensor | float = 0.0
) -> None:
    def compare(own: np.ndarray) -> list[np.ndarray]:
        gathered = zip(host.group.task_names, host.group.all_gather(own, name="predict/input"), strict=True)
        (first, expected), *others = [
            pair for pair in gathered if pair[1].size
        ]  # Elastic workers may be absent.
        for task, found in others:
            if (np.abs(found[1:] - expected[1:]) > expected[0]).any():
                raise different_inputs(first, task)
        return [own]

    if tf.executing_eagerly():
        compare(np.array([float(value) for value in (tolerance, *summary)]))
    else:
        own = tf.stack([tf.cast(value, tf.float64) for value in (tolerance, *summary)])
        host.call(compare, [own], [own])


def different_inputs(first: str, task: str) -> errors.ConfigurationMismatchError:
    """Returns the error for two workers that predict on different inputs."""
    return errors.ConfigurationMismatchError(
        f"{first} and {task} passed different inputs to a prediction that they compute together. Pass the same input "
        "on every worker; if it is sampled, call `keras.utils.set_random_seed` first. Unless the model is split over "
        "workers, `model(x)` computes on one worker's own input.",
        field="predict_input",
        tasks=(first, task),
    )


def different_batches(cause: str) -> errors.ConfigurationMismatchError:
    """Returns the error for workers that train or evaluate on different batches."""
    return errors.ConfigurationMismatchError(
        f"{cause} {messages.SAME_SEED} Sort any values that come from a `set` or `os.listdir`.", field="input"
    )
