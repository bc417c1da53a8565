"""The calls of TensorFlow's parameter server tutorial work with the `tfdist_ext` prefix."""

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist_ext
from tests.parameter_server.in_process import models
from tfdist_ext._src.cluster.host.ports import ReservedPorts
from tfdist_ext.checkpoint import TrainingState

pytestmark = pytest.mark.processes


def train_on_stock_servers():
    reserved = ReservedPorts(3)
    ps, *workers = (f"localhost:{port}" for port in reserved.ports)
    reserved.release()
    spec = tf.train.ClusterSpec({"ps": [ps], "worker": workers})
    config = tf.compat.v1.ConfigProto(inter_op_parallelism_threads=4)
    for job, index in (("ps", 0), ("worker", 0), ("worker", 1)):
        tfdist_ext.Server(spec, job_name=job, task_index=index, config=config)
    strategy = tfdist_ext.experimental.ParameterServerStrategy(
        tfdist_ext.cluster_resolver.SimpleClusterResolver(spec),
        tfdist_ext.experimental.partitioners.FixedShardsPartitioner(2),
        update_policy=tfdist_ext.Synchronous(),
    )
    with strategy.scope():
        lookup = keras.layers.StringLookup(vocabulary=["north", "south"])
        table = keras.layers.Embedding(3, 1, embeddings_initializer="ones")
        table.build()
        optimizer, count = keras.optimizers.SGD(0.5), keras.metrics.Sum()

    def words(context):
        word = ["north", "south"][context.input_pipeline_id]
        return tf.data.Dataset.from_tensors([word, word]).map(lookup).repeat()

    @tf.function
    def on_replica(ids):
        with tf.GradientTape() as tape:
            loss = tf.nn.compute_average_loss(table(ids)[:, 0] ** 2)
        optimizer.apply(tape.gradient(loss, table.weights), table.weights)
        count.update_state(tf.ones_like(ids) if loss > 0 else tf.zeros_like(ids))  # Needs AutoGraph.
        return loss

    @tf.function
    def step(batches):
        return strategy.reduce(tfdist_ext.ReduceOp.SUM, strategy.run(on_replica, (next(batches),)), axis=None)

    coordinator = tfdist_ext.coordinator.ClusterCoordinator(strategy)
    dataset_fn = tf.function(lambda: strategy.distribute_datasets_from_function(words))
    batches = iter(coordinator.create_per_worker_dataset(dataset_fn=dataset_fn))
    losses = [coordinator.schedule(step, args=(batches,)) for _ in range(2)]
    coordinator.join()
    return [
        [float(loss.get()) for loss in losses],
        table.get_weights()[0][:, 0].tolist(),
        float(count.result()),
    ]


def test_strategy_run_in_a_scheduled_step_follows_the_update_policy(worker_pool):
    # A round's loss is (north^2 + south^2) / 2, so each update halves both rows.
    (result,) = worker_pool.run(train_on_stock_servers, num_workers=1, fresh=True)
    assert result == [[1.0, 0.25], [1.0, 0.25, 0.25], 8.0]


def connect(cluster):
    resolver = tfdist_ext.cluster.in_process(*cluster)
    return tfdist_ext.ParameterServerStrategy(resolver, update_policy=tfdist_ext.Synchronous())


def apply_twice(cluster, policy):
    strategy = models.strategy(cluster, policy)
    with strategy.scope():
        weight, optimizer, count = keras.Variable(8.0), keras.optimizers.SGD(0.5), keras.metrics.Sum()
        optimizer.build([weight])

    def halve_twice():
        for _ in range(2):
            optimizer.apply([1.0 * weight], [weight])

    def step(batches):
        strategy.run(halve_twice)
        count.update_state(tf.size(next(batches)))

    coordinator = tfdist_ext.ClusterCoordinator(strategy)
    batches = iter(coordinator.create_per_worker_dataset(tf.data.Dataset.from_tensors([1.0, 1.0]).repeat()))
    try:
        coordinator.schedule(step, args=(batches,))
    except ValueError as error:
        return str(error)
    coordinator.join()
    return float(weight.numpy()), int(optimizer.iterations.numpy()), float(count.result())


@pytest.mark.parametrize("policy", ["asynchronous", pytest.param("bounded 0", marks=pytest.mark.full)])
def test_a_step_updates_directly_where_that_follows_the_policy(chief, policy):
    assert chief(apply_twice, policy=policy) == (2.0, 2, 2.0)


@pytest.mark.full
def test_a_step_that_cannot_follow_the_policy_raises(chief):
    assert "cannot follow Synchronous" in chief(apply_twice, policy="synchronous")


def schedule_with_tensorflow(cluster):
    strategy = connect(cluster)
    with strategy.scope():
        weight, optimizer = keras.Variable(8.0), keras.optimizers.SGD(0.5)
        optimizer.build([weight])
    step = tf.function(lambda: strategy.run(lambda: optimizer.apply([1.0 * weight], [weight])))
    with pytest.raises(ValueError, match="use `tfdist_ext.ClusterCoordinator`"):
        tf.distribute.coordinator.ClusterCoordinator(strategy).schedule(step)


@pytest.mark.full
def test_the_coordinator_of_tensorflow_cannot_bypass_the_policy(chief):
    chief(schedule_with_tensorflow)


def mean_worker_index(cluster):
    def indices():
        return tf.data.Dataset.from_tensors(
            [float(tfdist_ext.coordinator.experimental_get_current_worker_index())]
        )

    coordinator = tfdist_ext.ClusterCoordinator(connect(cluster))
    batches = iter(coordinator.create_per_worker_dataset(indices))
    result = coordinator.schedule(lambda batches: next(batches)[0], args=(batches,))
    coordinator.join()
    return float(result.fetch())


def test_dataset_functions_know_their_worker(chief):
    assert chief(mean_worker_index) == 0.5


def second_passes(cluster):
    strategy = connect(cluster)

    def numbers(context):
        shuffled = tf.data.Dataset.range(6).shuffle(6, seed=1 + context.input_pipeline_id).repeat(2)
        return shuffled.batch(6).map(lambda x: tf.numpy_function(np.copy, [x], tf.int64))

    def read_pass(position):
        feed = position.open().feed
        return [str(feed.get(shard, index)) for shard in range(2) for index in range(3)]

    first, resumed = (
        TrainingState(dataset=strategy.distribute_datasets_from_function(numbers)).position for _ in "ab"
    )
    read_pass(first)
    resumed.load(first.state(), within=False)
    return [read_pass(first), read_pass(resumed)]


def test_datasets_that_the_chief_reads_resume_in_the_same_order(chief):
    uninterrupted, resumed = chief(second_passes)
    assert resumed == uninterrupted


def test_the_worker_index_is_unavailable_outside_dataset_functions():
    with pytest.raises(RuntimeError, match="create_per_worker_dataset"):
        tfdist_ext.coordinator.experimental_get_current_worker_index()
