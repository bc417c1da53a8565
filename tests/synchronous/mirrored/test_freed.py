"""What is deleted is freed, with the graphs that were traced of it."""

import gc
import threading
import weakref

import pytest
import tensorflow as tf

import tfdist_ext
from tests.synchronous.mirrored.freed_programs import left_of_models, num_graphs


@pytest.mark.full
def test_h15_functions_that_ran_on_replicas_are_freed_with_their_graphs():
    strategy = tfdist_ext.MirroredStrategy(["CPU:0", "CPU:1"])

    def run_one():
        function = tf.function(lambda value: 2.0 * value)
        results = [strategy.run(function, args=(tf.constant(number),)) for number in (1.0, 2.0)]
        assert [[float(one) for one in strategy.experimental_local_results(each)] for each in results] == [
            [2.0, 2.0],
            [4.0, 4.0],
        ]
        return weakref.ref(function)

    run_one()
    before = num_graphs()
    functions = [run_one() for _ in range(3)]
    assert num_graphs() == before
    assert not any(function() for function in functions)


@pytest.mark.full
def test_h15_models_are_freed_with_their_graphs():
    assert left_of_models(tfdist_ext.MirroredStrategy(["CPU:0", "CPU:1"])) == (0, 0)


def test_an_epoch_does_not_wait_for_ever_for_the_end_of_the_input_before():
    may_end, has_ended = threading.Event(), threading.Event()

    def rows():
        try:
            while True:
                yield [1.0]
        finally:
            may_end.wait(60)
            has_ended.set()

    strategy = tfdist_ext.MirroredStrategy(["CPU:0", "CPU:1"])
    data = tf.data.Dataset.from_generator(rows, output_signature=tf.TensorSpec([1])).batch(4)
    batches = iter(strategy.experimental_distribute_dataset(data))
    next(batches)
    del batches
    gc.collect()
    assert not has_ended.is_set()
    may_end.set()
    assert has_ended.wait(60)
