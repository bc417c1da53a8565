"""A `PyDataset` that opts in is loaded once per cluster. The reference is plain Keras in the same process."""

import collections

import keras
import numpy as np
import pytest
import tensorflow as tf

from tests.synchronous.multi_worker.agreement import linear_model, logged, make_strategy
from tfdist_ext import errors
from tfdist_ext._src.data.preprocessing import deferral

pytestmark = pytest.mark.processes
full = pytest.mark.full


class Batches(keras.utils.PyDataset):
    """Batches of three or four examples that depend on the index and, optionally, on the epoch."""

    shard_across_workers = True
    num_batches = None

    def __init__(self, length=7, varies=True, **options):
        super().__init__(**options)
        self.num_batches, self.varies, self.epoch, self.calls = length, varies, 0, []

    def __getitem__(self, index):
        self.calls.append(index)
        x = np.random.default_rng([self.epoch, index]).normal(size=(3 + index % 2, 1))
        return x, (x > 0.3).astype("float32")

    def on_epoch_end(self):
        self.epoch += self.varies


def model_of(strategy, **options):
    return linear_model(strategy, lambda: keras.optimizers.SGD(0.1), **options)


STEPS = {"steps_per_epoch": 3, "validation_steps": 3}
# Arguments of the dataset, `compile` and `fit`. Plain Keras prefetches across epochs of `steps_per_epoch`, so its
# result is defined only for data that does not vary.
CASES = {
    "shuffled": ({}, {}, {"class_weight": {0: 1.0, 1: 2.0}}),
    "infinite_threads": ({"length": None, "varies": False, "workers": 2}, {}, STEPS),
    "infinite": ({"length": None, "varies": False}, {}, STEPS),
    "threads": ({"workers": 3}, {}, {}),
    "processes": ({"workers": 2, "use_multiprocessing": True}, {}, {}),
    "steps": ({"length": 6, "varies": False}, {}, STEPS),
    "one_batch": ({"length": 1}, {}, {}),
    "executions": ({}, {"steps_per_execution": 3}, {}),
}


def compare_with_one_device(name):
    options, compile_options, fit_options = CASES[name]
    results = []
    for strategy in (make_strategy(), None):
        model = model_of(strategy, **compile_options)
        keras.utils.set_random_seed(1)
        logs = model.fit(
            Batches(**options), validation_data=Batches(**options), epochs=3, verbose=0, **fit_options
        ).history
        outputs = model.predict(Batches(**options), steps=fit_options.get("validation_steps"), verbose=0)
        results.append([*logs["loss"], *logs["val_loss"], *outputs.ravel()])
    np.testing.assert_allclose(*results, rtol=1e-5)  # Float32 sums in another order.


@full
@pytest.mark.parametrize("name", CASES)
def test_fit_validation_and_predict_equal_one_device(worker_pool, name):
    worker_pool.run(compare_with_one_device, name=name)


def count_calls(length, steps=None, opts_in=True):
    deferral.report_obstacle.cache_clear()
    dataset = Batches(length)
    dataset.shard_across_workers = opts_in
    with logged() as lines:
        model_of(make_strategy()).fit(dataset, epochs=2, steps_per_epoch=steps, shuffle=False, verbose=0)
    # Keras loads two batches to infer the shapes.
    return dataset.calls[2:], "shard_across_workers = True" in "".join(lines)


@pytest.mark.parametrize("num_workers", [2, pytest.param(4, marks=full), pytest.param(8, marks=full)])
def test_each_batch_is_loaded_once_and_one_per_worker_is_verified(worker_pool, num_workers):
    results = worker_pool.run(count_calls, length=19, num_workers=num_workers, timeout_seconds=240)
    counts = collections.Counter(index for calls, _ in results for index in calls)
    assert counts == {index: 2 * (1 + (index < num_workers)) for index in range(19)}
    assert not any(warned for _, warned in results)


@full
def test_nothing_is_loaded_beyond_the_epoch(worker_pool):
    (first, _), (second, _) = worker_pool.run(count_calls, length=None, steps=5)
    assert (first, second) == ([0, 1, 2, 4, 5, 6, 7, 9], [1, 0, 3, 6, 5, 8])


@full
@pytest.mark.parametrize("on_chief", [False, True])
def test_without_the_option_every_worker_loads_all_and_the_leader_logs_it(worker_pool, on_chief):
    results = worker_pool.run(count_calls, length=3, per_worker=[{"opts_in": on_chief}, {"opts_in": False}])
    assert results == [([0, 1, 2] * 2, True), ([0, 1, 2] * 2, False)]


def fit_on_unsuitable_data(fault):
    strategy = make_strategy()
    rank = strategy.extended.worker_index

    class Unsuitable(Batches):
        def __getitem__(self, index):
            # The orders diverge in the second epoch.
            return super().__getitem__(
                len(self.calls) if fault == "state" else index + rank * (self.epoch > 1)
            )

    message = "7 batches.*8 batches" if fault == "length" else "different batches for index"
    with pytest.raises(errors.ConfigurationMismatchError, match=message):
        model_of(strategy).fit(Unsuitable(7 + rank * (fault == "length")), epochs=2, verbose=0)


@pytest.mark.ci_cases("length")
@pytest.mark.parametrize("fault", ["state", "order", "length"])
def test_unsuitable_datasets_raise_on_all_workers(worker_pool, fault):
    worker_pool.run(fit_on_unsuitable_data, fault=fault)


def fit_on_corrupt_data():
    class Corrupt(Batches):
        def __getitem__(self, index):
            if index == 5:
                raise OSError("corrupt image")
            return super().__getitem__(index)

    strategy = make_strategy()
    expected = tf.errors.OpError if strategy.extended.worker_index else errors.PeerInputError
    with pytest.raises(expected, match="corrupt image"):
        model_of(strategy).fit(Corrupt(), shuffle=False, verbose=0)


@full
def test_an_exception_reaches_the_other_workers(worker_pool):
    worker_pool.run(fit_on_corrupt_data)


def stop_and_fit_again():
    class Stop(keras.callbacks.Callback):
        def on_train_batch_end(self, batch, logs=None):
            self.model.stop_training = batch == 2

    weights = []
    for model in (model_of(make_strategy()), model_of(None)):
        for _ in range(2):
            model.fit(Batches(None), callbacks=[Stop()], shuffle=False, verbose=0)
        weights.append(model.get_weights())
    np.testing.assert_allclose(*weights, rtol=1e-5)


@full
def test_training_can_stop_within_an_epoch(worker_pool):
    worker_pool.run(stop_and_fit_again)


def predict_on_composites():
    class Composites(Batches):
        def __getitem__(self, index):
            ragged = tf.ragged.constant([[1.0] * index, [2.0]])
            sparse = tf.sparse.from_dense([[0.0, 10.0], [20.0, 0.0]])
            return ({"ragged": ragged, "sparse": sparse, "text": tf.constant(["100", "200"])},)

    class Total(keras.Model):
        def call(self, x):
            dense = tf.reduce_sum(tf.sparse.to_dense(x["sparse"]), 1)
            return tf.reduce_sum(x["ragged"], 1) + dense + tf.strings.to_number(x["text"])

    with make_strategy().scope():
        model = Total()
    return model.predict(Composites(3), verbose=0).tolist()


@full
def test_ragged_sparse_and_string_components_are_transferred(worker_pool):
    assert worker_pool.run(predict_on_composites) == [[110, 222, 111, 222, 112, 222]] * 2
