"""The order of a parallel interleave is known without a patch, so also if it was created before any import."""

import inspect

import pytest
import tensorflow as tf

from tfdist_ext import compat


def interleaved(source, deterministic):
    return source.interleave(tf.data.Dataset.range, num_parallel_calls=2, deterministic=deterministic)


@pytest.mark.parametrize(
    ("first", "second", "ordered_by_options", "num_unordered"),
    [(False, True, True, 1), (None, False, True, 1), (None, True, True, 0), (None, True, False, 1)],
)
def test_each_parallel_interleave_is_judged_by_its_own_argument(
    first, second, ordered_by_options, num_unordered
):
    options = tf.data.Options()
    options.deterministic = ordered_by_options
    stages = interleaved(interleaved(tf.data.Dataset.range(3), first), second)
    assert inspect.getfile(type(stages).__init__) == inspect.getfile(type(stages))
    assert (
        compat.unordered_steps(stages.with_options(options)) == ["_ParallelInterleaveDataset"] * num_unordered
    )
