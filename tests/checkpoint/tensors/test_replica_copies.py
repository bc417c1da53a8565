"""State that differs between the replicas of TensorFlow's own strategies."""

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist_ext
from tests.checkpoint import jobs
from tfdist_ext.checkpoint import EverySteps, TrainingCheckpointManager, TrainingState

pytestmark = pytest.mark.quick
X = np.random.RandomState(0).randn(6, 12, 3).astype("float32")


def stock(count):
    # The default collectives cannot be used by two strategies in one process.
    return tf.distribute.MirroredStrategy(
        [f"CPU:{i}" for i in range(count)], tf.distribute.ReductionToOneDevice()
    )


STRATEGIES = {
    "none": tf.distribute.get_strategy,
    "one device": lambda: tf.distribute.OneDeviceStrategy("CPU:1"),
    "stock 2": lambda: stock(2),
    "stock 3": lambda: stock(3),
    "ours 2": lambda: tfdist_ext.MirroredStrategy(["CPU:0", "CPU:1"]),
}


def train(strategy, directory, steps, *, layer=keras.layers.Identity, incremental=False, **of_optimizer):
    """Trains in a custom loop up to a step, and returns the copies of all variables on all replicas.

    The loop is eager, because Keras cannot trace gradient accumulation under the stock `MirroredStrategy`.
    """
    keras.utils.set_random_seed(1)
    with strategy.scope():
        model = keras.Sequential([keras.Input((3,)), keras.layers.Dense(4), layer(), keras.layers.Dense(1)])
        optimizer = keras.optimizers.SGD(0.1, gradient_accumulation_steps=3, **of_optimizer)
        optimizer.build(model.trainable_variables)

    def step(x):
        with tf.GradientTape() as tape:
            loss = tf.reduce_sum((model(x, training=True) - x[:, :1]) ** 2) / 12
        optimizer.apply(tape.gradient(loss, model.trainable_variables), model.trainable_variables)

    def part(batch):
        return lambda context: tf.constant(
            np.split(batch, context.num_replicas_in_sync)[context.replica_id_in_sync_group]
        )

    state = TrainingState(model, optimizer=optimizer, strategy=strategy, allow_missing=["input"])
    manager = TrainingCheckpointManager(state, directory, save=EverySteps(1), incremental=incremental)
    manager.restore_or_initialize()
    for batch in X[state.step : steps]:
        strategy.run(step, (strategy.experimental_distribute_values_from_function(part(batch)),))
        manager.save_if_due(state.step + 1)
    manager.wait()
    copies = [strategy.experimental_local_results(one.value) for one in model.variables]
    return [np.stack([copy.numpy() for copy in one]) for one in copies]


@pytest.mark.full
@pytest.mark.parametrize(
    ("before", "after"),
    [
        ("stock 2", "none"),
        ("stock 2", "stock 3"),
        ("stock 3", "ours 2"),
        ("ours 2", "stock 2"),
        ("one device", "stock 3"),
    ],
)
def test_accumulated_gradients_move_between_strategies(tmp_path, before, after):
    expected = train(STRATEGIES["none"](), tmp_path / "whole", 6)
    train(STRATEGIES[before](), tmp_path / "moved", 2)
    for found, weight in zip(train(STRATEGIES[after](), tmp_path / "moved", 6), expected, strict=True):
        # Weights of about 1, after two updates whose float32 sums are in another order.
        np.testing.assert_allclose(found, np.broadcast_to(weight, found.shape), atol=1e-6)


@pytest.mark.full
@pytest.mark.parametrize("incremental", [False, True])
def test_the_same_replicas_continue_with_their_own_statistics_and_clipped_gradients(tmp_path, incremental):
    options = {"layer": keras.layers.BatchNormalization, "clipnorm": 0.1, "incremental": incremental}
    expected = train(stock(2), tmp_path / "whole", 6, **options)
    assert any((one[0] != one[1]).any() for one in expected)
    for steps in (2, 3, 4):
        train(stock(2), tmp_path / "resumed", steps, **options)
    for found, copies in zip(train(stock(2), tmp_path / "resumed", 6, **options), expected, strict=True):
        np.testing.assert_array_equal(found, copies)


def counter(strategy, directory):
    with strategy.scope():
        count = tf.Variable(
            0, dtype=tf.int64, trainable=False, aggregation=tf.VariableAggregation.SUM,
            synchronization=tf.VariableSynchronization.ON_READ,
        )  # fmt: skip
    state = TrainingState(strategy=strategy, allow_missing=["input"], count=count)
    return count, TrainingCheckpointManager(state, directory)


def test_an_integer_sum_is_restored_whole_on_any_number_of_replicas(tmp_path):
    count, manager = counter(stock(2), tmp_path)
    for copy, part in zip(count.values, (2**60, 7), strict=True):
        copy.assign(part)
    manager.save(wait=True)
    manager.wait()
    for replicas, copies in [(2, [2**60, 7]), (3, [(2**60 + 7) // 3 + 2, *[(2**60 + 7) // 3] * 2])]:
        count, manager = counter(stock(replicas), tmp_path)
        manager.restore_or_initialize()
        manager.wait()
        assert [int(copy) for copy in count.values] == copies and sum(copies) == 2**60 + 7


@pytest.mark.full
def test_a_resumed_fit_validates_with_the_statistics_of_each_replica(tmp_path):
    def fit(directory, *callbacks):
        keras.utils.set_random_seed(1)
        with stock(2).scope():
            manager = jobs.manager(directory, jobs.network(keras.optimizers.Adam(use_ema=True)))
        return jobs.fit(manager, *callbacks, epochs=2, shuffle=False, validation_data=jobs.data(8).cache())

    expected = fit(tmp_path / "whole")
    assert fit(tmp_path / "resumed", jobs.Interrupt(steps=13)) is None
    assert fit(tmp_path / "resumed") == expected
