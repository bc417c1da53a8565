"""The collectives of a replicated program."""

import numpy as np
import pytest
import tensorflow as tf

from tests.support import tpu_emulator as emulator
from tfdist_ext._src.step.cores import Cores

pytestmark = [pytest.mark.processes, pytest.mark.tpu, pytest.mark.full]


def on_cores(function):
    strategy = tf.distribute.TPUStrategy(emulator.resolver(4))

    def step():
        return function(Cores(tf.distribute.get_replica_context().replica_id_in_sync_group, 4))

    results = tf.function(lambda: strategy.run(step), autograph=False)()
    return [[copy.numpy() for copy in strategy.experimental_local_results(one)] for one in results]


def test_sums_of_any_dtype_are_exact():
    wide = np.array([2**60 + 3, -(2**45) - 1, 2**22 - 1, -1])
    values = [wide, np.uint32([2**30 - 1]), np.int8([-5]), np.complex64([1 + 2j]), np.ones(2**15, "float32")]
    found = on_cores(lambda cores: cores.sums([tf.constant(value) for value in values]))
    for value, copies in zip(values, found, strict=True):
        for copy in copies:
            np.testing.assert_array_equal(copy, 4 * value, strict=True)
    (program,) = emulator.compilations
    assert program.sums == 3


def test_placed_rows_sum_to_those_of_all_cores():
    def gather(cores):
        rows = tf.stack([tf.cast(cores.index, tf.float32), np.inf])
        (whole,) = cores.sums([cores.placed(rows)])
        return [whole, cores.own_rows(whole)]

    wholes, owns = on_cores(gather)
    for index in range(4):
        assert wholes[index].tolist() == [0, np.inf, 1, np.inf, 2, np.inf, 3, np.inf]
        assert owns[index].tolist() == [index, np.inf]
