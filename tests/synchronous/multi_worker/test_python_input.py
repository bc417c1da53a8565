"""Workers stay on the same examples of Python input whose order or position depends on timing."""

import itertools
import threading

import keras
import numpy as np
import pytest
import tensorflow as tf

from tests.synchronous.multi_worker.agreement import make_strategy

pytestmark = pytest.mark.processes
NUM_IDS = 64


def counting_model(strategy):
    """Weight `i` grows by 1 for each trained example with the ID `i`."""
    with strategy.scope():
        table = keras.layers.Embedding(NUM_IDS, 1, embeddings_initializer="zeros")
        model = keras.Sequential([keras.Input((), dtype="int64"), table])
        loss = keras.losses.MeanAbsoluteError(reduction="sum")
        model.compile(keras.optimizers.SGD(1.0), loss)
    return model


def batch_of(ids):
    return np.asarray(ids, "int64"), np.full(len(ids), 100, "float32")


def read_generator_twice():
    strategy = make_strategy()
    model, rank = counting_model(strategy), strategy.extended.worker_index
    has_read_ahead = threading.Event()

    def numbers():
        for number in itertools.count():
            if number == 3:
                has_read_ahead.set()
            yield np.zeros(2, "int64"), np.full(2, number, "float32")

    class Wait(keras.callbacks.Callback):
        def on_test_end(self, logs=None):
            assert has_read_ahead.wait(60)

    generator = numbers()
    losses = [
        model.evaluate(generator, steps=2, verbose=0, callbacks=[Wait()] if rank else []) for _ in range(4)
    ]
    history = model.fit(generator, steps_per_epoch=2, verbose=0).history
    return losses, history["loss"], float(next(generator)[1][0])


@pytest.mark.full
def test_a_generator_continues_at_the_same_batch_on_all_workers(worker_pool):
    first, second = worker_pool.run(read_generator_twice)
    assert first == second
    losses, _, position = first
    assert losses[0] == 1.0  # The mean of 2 * 0 and 2 * 1.
    assert losses[1] >= 9.0  # Batch 3 had been read ahead.
    assert position >= 12


class Batches(keras.utils.PyDataset):
    def __init__(self, lists, **arguments):
        super().__init__(**arguments)
        self.lists = lists

    def __len__(self):
        return len(self.lists)

    def __getitem__(self, index):
        return batch_of(self.lists[index])


def from_generator(lists):
    spec = tf.TensorSpec([None], tf.int64), tf.TensorSpec([None], tf.float32)
    return tf.data.Dataset.from_generator(lambda: map(batch_of, lists), output_signature=spec)


def from_parallel_map(lists):
    ids = np.concatenate([*lists, np.zeros(8, "int64")])

    def load(index):
        return tf.reshape(tf.numpy_function(lambda index: ids[index], [index], tf.int64), []), 100.0

    return tf.data.Dataset.range(8).map(load, num_parallel_calls=4).map(lambda *pair: pair).batch(3)


def from_ragged(lists):
    spec = tf.RaggedTensorSpec([None, None], tf.int64), tf.TensorSpec([None], tf.float32)

    def generate():
        for ids, labels in map(batch_of, lists):
            yield tf.ragged.constant([[one] * (1 + one % 2) for one in ids], tf.int64), labels

    return tf.data.Dataset.from_generator(generate, output_signature=spec)


SOURCES = {
    "generator": lambda lists: (batch_of(ids) for ids in lists),
    "PyDataset": Batches,
    "threads": lambda lists: Batches(lists, workers=2),
    "from_generator": from_generator,
    "parallel map": from_parallel_map,
}
OF_LEADER = [[0, 1, 2], [3, 4, 5, 6], [7]]
OF_OTHER = {
    "same": OF_LEADER,
    "different": [[0, 1, 2], [9, 10], [11, 12, 13]],
    "shorter": [[20, 21], [22]],
    "longer": [*OF_LEADER, [30, 31]],
}


def train_on_own_lists(cases):
    strategy = make_strategy()
    strategy.extended.follows_leaders_input = True
    model, found = counting_model(strategy), []
    for source, other in cases:
        data = SOURCES[source](OF_OTHER[other] if strategy.extended.worker_index else OF_LEADER)
        model.fit(data, epochs=1 if source == "generator" else 2, verbose=0, shuffle=False)
        found.append(model.get_weights()[0][:, 0])
        model.set_weights([np.zeros((NUM_IDS, 1))])
    return found


MORE = [
    *itertools.product(SOURCES, ["same", "different"]),
    *itertools.product(["generator", "from_generator"], ["shorter", "longer"]),
]


@pytest.mark.parametrize(
    "cases",
    [[("generator", "shorter"), ("threads", "different")], pytest.param(MORE, marks=pytest.mark.full)],
)
def test_workers_can_train_on_the_leaders_batches(worker_pool, cases):
    for found in worker_pool.run(train_on_own_lists, cases=cases):
        for case, counts in zip(cases, found, strict=True):
            num_epochs = 1 if case[0] == "generator" else 2
            np.testing.assert_array_equal(counts, num_epochs * (np.arange(NUM_IDS) < 8), str(case))


def read_ragged_batches():
    strategy = make_strategy()
    strategy.extended.follows_leaders_input = True
    data = from_ragged(OF_OTHER["different"] if strategy.extended.worker_index else OF_LEADER)
    batches = strategy.experimental_distribute_dataset(data)
    return [row for ids, _ in batches for row in strategy.experimental_local_results(ids)[0].to_list()]


@pytest.mark.full
def test_the_leaders_batches_can_be_ragged(worker_pool):
    first, second = worker_pool.run(read_ragged_batches)
    assert sorted(first + second) == [[one] * (1 + one % 2) for one in range(8)]
