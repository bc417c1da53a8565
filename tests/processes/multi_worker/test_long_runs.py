"""Repeated calls and epochs leave no graphs or objects behind."""

import gc

import keras

from tests.processes.multi_worker.agreement import linear_model, make_strategy, pairs


def count(kind=object):
    gc.collect()
    gc.collect()  # The finalizers of iterators release further cycles.
    return sum(issubclass(type(one), kind) for one in gc.get_objects())


def objects_of_fifty_epochs():
    counts = []
    counter = keras.callbacks.LambdaCallback(
        on_epoch_end=lambda epoch, logs: epoch in (5, 55) and counts.append(count())
    )
    linear_model(make_strategy()).fit(pairs([0] * 8, 2), epochs=56, callbacks=[counter], verbose=0)
    return counts[1] - counts[0]


def test_epochs_keep_no_objects(worker_pool):
    assert max(worker_pool.run(objects_of_fifty_epochs)) < 50  # Fewer than one per epoch.
