"""Repeated calls and epochs leave no graphs or objects behind."""

import gc

import keras
import numpy as np
import pytest

from tests.synchronous.multi_worker.agreement import linear_model, make_strategy, pairs
from tfdist_ext._src.base import compat

pytestmark = pytest.mark.processes


def count(kind=object):
    gc.collect()
    gc.collect()  # The finalizers of iterators release further cycles.
    return sum(issubclass(type(one), kind) for one in gc.get_objects())


def graphs_after_calls_with_arrays():
    model, x, counts = linear_model(make_strategy()), np.zeros((4, 1), "float32"), []
    for _ in range(3):
        model.fit(x, x, batch_size=2, verbose=0)
        model.predict(x, verbose=0)
        counts.append(count(compat.FuncGraph))
    return counts


def test_the_input_pipeline_of_a_call_is_freed(worker_pool):
    for _, second, third in worker_pool.run(graphs_after_calls_with_arrays):
        assert third <= second


def objects_of_fifty_epochs():
    counts = []
    counter = keras.callbacks.LambdaCallback(
        on_epoch_end=lambda epoch, logs: epoch in (5, 55) and counts.append(count())
    )
    linear_model(make_strategy()).fit(pairs([0] * 8, 2), epochs=56, callbacks=[counter], verbose=0)
    return counts[1] - counts[0]


@pytest.mark.full
def test_epochs_keep_no_objects(worker_pool):
    assert max(worker_pool.run(objects_of_fifty_epochs)) < 50  # Fewer than one per epoch.
