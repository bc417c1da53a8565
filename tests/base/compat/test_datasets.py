"""The order of a parallel interleave is known, also if it was created before anything was patched."""

import pytest
import tensorflow as tf

from tfdist_ext._src.base import compat

pytestmark = pytest.mark.quick


@pytest.fixture(params=["patched", "unpatched"])
def interleaved(request):
    def interleave(source, deterministic):
        stage = source.interleave(tf.data.Dataset.range, num_parallel_calls=2, deterministic=deterministic)
        if request.param == "unpatched":
            del stage._deterministic
        return stage

    return interleave


@pytest.mark.parametrize(
    ("first", "second", "ordered_by_options", "num_unordered"),
    [(False, True, True, 1), (None, False, True, 1), (None, True, True, 0), (None, True, False, 1)],
)
def test_each_parallel_interleave_is_judged_by_its_own_argument(
    first, second, ordered_by_options, num_unordered, interleaved
):
    options = tf.data.Options()
    options.deterministic = ordered_by_options
    stages = interleaved(interleaved(tf.data.Dataset.range(3), first), second)
    assert (
        compat.unordered_steps(stages.with_options(options)) == ["_ParallelInterleaveDataset"] * num_unordered
    )
