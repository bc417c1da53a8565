"""Input pipelines on several replicas of one process."""

from unittest import mock

import keras
import numpy as np
import pytest
import tensorflow as tf
from keras.src.trainers.data_adapters.py_dataset_adapter import OrderedEnqueuer

from tests.synchronous.mirrored import oracle


def test_several_functions_iterate_over_one_distributed_dataset():
    strategy = oracle.mirrored(2)
    dataset = strategy.experimental_distribute_dataset(tf.data.Dataset.range(10).batch(4))

    def add(total, batch):
        return total + strategy.reduce("SUM", batch, axis=0)

    def total():
        result = tf.constant(0, tf.int64)
        for batch in dataset:
            result = add(result, batch)
        return result

    results = [tf.function(total)(), tf.function(total)(), dataset.reduce(np.int64(0), add), total()]
    assert [int(result) for result in results] == [45] * 4


class SemiSupervised(keras.Sequential):
    def train_step(self, data):
        first, second = data
        with tf.GradientTape() as tape:
            loss = tf.reduce_mean(self(first) ** 2) + tf.reduce_mean((self(second) - 1) ** 2)
        self.optimizer.apply(tape.gradient(loss, self.trainable_variables), self.trainable_variables)
        return {"objective": loss}


@pytest.mark.full
@pytest.mark.parametrize(
    ("first", "second"),
    [
        ((8, False), (3, False)),
        ((3, True), (8, True)),
        ((8, True), (3, False)),
        ((8, False), (4, False)),  # The last batches have one size.
    ],
)
def test_zipped_batches_of_two_sizes_train_as_on_one_device(float64, first, second):
    def make():
        model = SemiSupervised([keras.Input((3,)), keras.layers.Dense(1, dtype="float64")])
        model.compile(keras.optimizers.SGD(0.1))
        return model

    examples = tf.data.Dataset.from_tensor_slices(np.random.default_rng(0).normal(size=(20, 3)))
    data = tf.data.Dataset.zip(examples.batch(*first), examples.batch(*second))
    oracle.assert_same_run(
        *(oracle.train(one, make, data, evaluates=False) for one in (oracle.mirrored(2), None))
    )


class Endless(keras.utils.PyDataset):
    num_batches = None

    def __getitem__(self, index):
        return np.zeros((4, 1), "float32"), np.full((4, 1), index, "float32")


def fit_endless_py_dataset(strategy):
    """Returns the mean batch index of three epochs of two steps, and the number of batches taken from Keras' queue."""
    taken, original = [], OrderedEnqueuer.get

    def get(self):
        for batch in original(self):
            taken.append(batch)
            yield batch

    with strategy.scope():
        model = keras.Sequential([keras.Input((1,)), keras.layers.Dense(1, use_bias=False)])
        model.compile("sgd", "mae")
    with mock.patch.object(OrderedEnqueuer, "get", get):
        history = model.fit(Endless(workers=2), epochs=3, steps_per_epoch=2, verbose=0).history
    return history["loss"], len(taken)


@pytest.mark.full
def test_a_threaded_py_dataset_is_not_read_between_epochs():
    assert fit_endless_py_dataset(oracle.mirrored(2)) == ([0.5, 2.5, 4.5], 6)
