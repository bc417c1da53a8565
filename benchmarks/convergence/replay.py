"""Repeats a simulated parameter server run in one graph on one device, which makes large sweeps affordable."""

from __future__ import annotations

import heapq
from collections.abc import Callable
from typing import Any, NamedTuple

import keras
import numpy as np
import tensorflow as tf

from tfdist_ext._src.parameter_server.update_policies.ledger import Ledger
from tfdist_ext._src.tools.diagnostics.policies.schedule import RunClock, Schedule
from tfdist_ext.update_policies import Leases

STEP_SECONDS, JITTER_SECONDS = 1.0, 0.25
_MAX_STALENESS = 160


class Updates(NamedTuple):
    """The batches, the staleness and the damping factor of each update."""

    batches: np.ndarray
    staleness: np.ndarray
    factors: np.ndarray


def updates_of(policy: Any, num_workers: int, num_batches: int, seed: int) -> Updates:
    """Returns the updates that `compare_policies` applies to endless data, with this module's times."""
    schedule = Schedule(
        num_batches=num_batches, clock="simulated", step_seconds=STEP_SECONDS, jitter_seconds=JITTER_SECONDS
    )
    now, rows = 0.0, []
    clock, ledger = RunClock(schedule, seed, num_workers), Ledger(policy, num_workers, clock=lambda: now)
    for worker in range(num_workers):
        ledger.joined(worker)
    ledger.begin_epoch(Leases(num_workers, is_pool=True, looks_ahead=True))
    arrivals: list[tuple[float, int]] = []
    while clock.num_applied < num_batches:
        for dispatch in ledger.dispatches():
            heapq.heappush(arrivals, (now + clock.batch_seconds(dispatch.worker), dispatch.push_id))
        if (apply := ledger.next_apply()) is None:
            now, push_id = heapq.heappop(arrivals)
            ledger.arrived(push_id, 1)
            continue
        batches = [one.position * num_workers + one.shard for push in apply.pushes for one in push.batches]
        rows.append((batches, apply.pushes[0].staleness, apply.factor))
        clock.applied(len(batches), now)
        ledger.applied(apply)
    updates = Updates(*map(np.array, zip(*rows, strict=True)))
    if updates.staleness.max() >= _MAX_STALENESS:
        raise ValueError(f"The replay supports a staleness below {_MAX_STALENESS}. Use fewer workers.")
    return updates


class Replay:
    """Trains a model that has only trainable weights. It is traced once for all rates, seeds and policies."""

    def __init__(self, model_fn: Callable[[], keras.Model], optimizer: keras.Optimizer):
        self._server, self._worker, self._optimizer = model_fn(), model_fn(), optimizer
        optimizer.build(self._server.weights)
        self._new_state = [variable.numpy() for variable in optimizer.variables]
        self._history = [
            tf.Variable(tf.zeros([_MAX_STALENESS, *w.shape], w.dtype)) for w in self._server.weights
        ]
        self._train = tf.function(self._loop, reduce_retracing=True)

    def loss(
        self, weights: list[np.ndarray], data: Any, updates: Updates, rates: np.ndarray, validation: Any
    ) -> float:
        """Returns the validation loss after the updates. The first two axes of `data` are batches and examples."""
        self._server.set_weights(weights)
        self._optimizer.set_weights(self._new_state)
        self._train(data, updates.batches, updates.staleness, rates * updates.factors)
        loss = float(self._server.loss(validation[1], self._server(validation[0])))
        return loss if np.isfinite(loss) else np.inf

    def _loop(self, data: Any, batches: tf.Tensor, staleness: tf.Tensor, rates: tf.Tensor) -> None:
        server, worker = self._server, self._worker
        for step in tf.range(tf.size(staleness, tf.int64)):
            for history, present, pulled in zip(self._history, server.weights, worker.weights, strict=True):
                history.scatter_nd_update([[step % _MAX_STALENESS]], present.value[None])
                pulled.assign(history.sparse_read((step - staleness[step]) % _MAX_STALENESS))
            x, y = _joined(data, batches[step])
            with tf.GradientTape() as tape:
                loss = worker.loss(y, worker(x, training=True))
            gradients = list(map(tf.convert_to_tensor, tape.gradient(loss, worker.weights)))
            self._optimizer.learning_rate = tf.cast(rates[step], keras.config.floatx())
            self._optimizer.apply(gradients, server.weights)


def _joined(data: Any, indices: tf.Tensor) -> Any:
    return tf.nest.map_structure(
        lambda x: tf.reshape(tf.gather(x, indices % len(x)), [-1, *x.shape[2:]]), data
    )
