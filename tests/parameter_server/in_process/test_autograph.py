"""AutoGraph converts what a scheduled step calls through a lambda."""

import pytest
import tensorflow as tf

import tfdist_ext
from tests.synchronous.mirrored.test_custom_loop_errors import sum_above_two

pytestmark = pytest.mark.processes


def scheduled_sum(cluster):
    strategy = tfdist_ext.ParameterServerStrategy(tfdist_ext.cluster.in_process(*cluster))
    coordinator = tfdist_ext.ClusterCoordinator(strategy)
    data = coordinator.create_per_worker_dataset(lambda: tf.data.Dataset.from_tensors(tf.range(8.0)).repeat())

    @tf.function
    def step(iterator):
        return strategy.run(lambda x: sum_above_two(x), (next(iterator),))

    return float(coordinator.schedule(step, args=(iter(data),)).fetch())


def test_a_lambda_passed_to_run(chief):
    assert chief(scheduled_sum) == 3 + 4 + 5 + 6 + 7
