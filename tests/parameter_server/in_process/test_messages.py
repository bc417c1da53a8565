"""Parameter servers log only what the user needs."""

import contextlib
import logging

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist_ext
from tests.parameter_server.in_process import models
from tests.synchronous.multi_worker.agreement import logged

pytestmark = pytest.mark.processes


@contextlib.contextmanager
def logged_by_tensorflow():
    logger, messages, handler = tf.get_logger(), [], logging.Handler()
    handler.emit = lambda record: messages.append(record.getMessage())
    level = logger.level
    logger.setLevel("INFO")  # As in a notebook.
    logger.addHandler(handler)
    try:
        yield messages
    finally:
        logger.removeHandler(handler)
        logger.setLevel(level)


def records_of_tensorflow(cluster):
    with logged_by_tensorflow() as messages:
        models.strategy(cluster)
        tf.get_logger().info("later")
    return messages


def test_creating_a_strategy_logs_no_info_of_tensorflow(chief):
    assert chief(records_of_tensorflow) == ["later"]


def scheduled_evaluation(cluster):
    strategy = models.strategy(cluster)
    with strategy.scope():
        mean = keras.metrics.Mean()

    def update(values):
        if tf.reduce_all(values > 0):  # This needs AutoGraph.
            values = 2 * values
        mean.update_state(values)

    @tf.function
    def score(batches):
        strategy.run(update, args=(next(batches),))

    coordinator = tfdist_ext.ClusterCoordinator(strategy)
    batches = coordinator.create_per_worker_dataset(lambda: tf.data.Dataset.from_tensors([3.0]).repeat())
    with logged() as lines, logged_by_tensorflow() as of_tensorflow:
        coordinator.schedule(score, args=(iter(batches),))
        coordinator.join()
    return float(mean.result()), lines, of_tensorflow


def test_a_scheduled_evaluation_does_not_warn(chief):
    mean, lines, of_tensorflow = chief(scheduled_evaluation)
    assert mean == 6 and not of_tensorflow and not [line for line in lines if "nothing is trained" in line]


def fit_without_gradients(cluster):
    class Idle(keras.Sequential):
        def train_step(self, data):
            return {"mean": tf.reduce_mean(self(data))}

    with models.strategy(cluster).scope():
        model = Idle([keras.Input((1,)), keras.layers.Dense(1)])
        model.compile("sgd")
    with logged() as lines:
        model.fit(models.batched(np.ones((4, 1), keras.config.floatx()), 2), shuffle=False, verbose=0)
    return lines


def test_a_train_step_without_gradients_warns_once(chief):
    assert sum("nothing is trained" in line for line in chief(fit_without_gradients)) == 1
