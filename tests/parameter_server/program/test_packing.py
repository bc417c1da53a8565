"""Which tensors travel as one, what that weighs, and what comes out again."""

import hypothesis
import hypothesis.strategies as st
import numpy as np
import pytest
import tensorflow as tf

from tfdist_ext._src.parameter_server.program.packing import Packing

pytestmark = pytest.mark.quick
HERE, THERE = "/job:ps/task:0", "/job:ps/task:1"


def specs_of(arrays):
    return [tf.TensorSpec(array.shape, array.dtype) for array in arrays]


def test_small_tensors_of_one_ps_travel_as_one_and_large_ones_alone():
    specs = [tf.TensorSpec([2]), tf.TensorSpec([100]), tf.TensorSpec([3]), tf.TensorSpec([None, 2])]
    packing = Packing(specs, [HERE, HERE, THERE, HERE], below_bytes=400)
    members = [(group.device, group.members, group.joined) for group in packing.groups]
    # 100 floats are 400 bytes, which is not below 400; nobody knows how many rows the last one has.
    assert members == [(HERE, (0,), True), (THERE, (2,), True), (HERE, (1,), False), (HERE, (3,), False)]
    # 2 + 100 + 3 floats of 4 bytes.
    assert packing.num_bytes == 420


def test_a_tail_says_a_number_and_is_left_out_again():
    packing = Packing([tf.TensorSpec([2])], [HERE])
    bucket = packing.pack_group(packing.groups[0], [tf.constant([5.0, 6.0])], [tf.zeros([7])])
    assert bucket.shape[0] - packing.length(packing.groups[0]) == 7
    assert [part.numpy().tolist() for part in packing.unpack([bucket])] == [[5.0, 6.0]]


def test_a_shorter_dtype_rounds_and_counts_half():
    # bfloat16 has 8 significant bits: of 257 = 2**8 + 1 the last one goes; 1 and 256 stay.
    packing = Packing([tf.TensorSpec([3])], [HERE], [tf.bfloat16])
    assert packing.num_bytes == 6
    (back,) = packing.unpack(packing.pack([tf.constant([1.0, 256.0, 257.0])]))
    assert back.dtype == tf.float32 and back.numpy().tolist() == [1.0, 256.0, 256.0]


def test_integers_are_never_shortened():
    packing = Packing([tf.TensorSpec([], tf.int64)], [HERE], [tf.bfloat16])
    (back,) = packing.unpack(packing.pack([tf.constant(2**62 + 1, tf.int64)]))
    assert back.numpy() == 2**62 + 1


DTYPES = [np.float64, np.float32, np.float16, np.int64, np.int32, np.uint8, np.bool_]


@pytest.mark.parametrize("below_bytes", [0, 16, 1 << 20])
@hypothesis.settings(max_examples=40)
@hypothesis.given(
    st.lists(
        st.tuples(st.sampled_from(DTYPES), st.lists(st.integers(0, 3), max_size=2), st.booleans()),
        min_size=1,
        max_size=6,
    )
)
def test_whatever_is_packed_comes_out_to_the_last_bit(below_bytes, wanted):
    random = np.random.default_rng(0)
    arrays = [random.integers(0, 200, shape).astype(dtype) for dtype, shape, _ in wanted]
    packing = Packing(
        specs_of(arrays), [HERE if here else THERE for *_, here in wanted], below_bytes=below_bytes
    )
    back = packing.unpack(packing.pack([tf.constant(array) for array in arrays]))
    for array, tensor in zip(arrays, back, strict=True):
        assert tensor.dtype == array.dtype
        np.testing.assert_array_equal(tensor.numpy(), array)
