"""Elastic workers reject a split of an unseeded shuffle, whose parts would overlap."""

import pytest
import tensorflow as tf

from tfdist_ext._src.data import seeding

pytestmark = pytest.mark.quick


@pytest.fixture(autouse=True)
def no_global_seed():
    tf.random.set_seed(None)


def read(dataset, base):
    # The unseeded augmentation makes the pipeline one that is rebuilt with seeds.
    augmented = dataset.map(lambda x: x + tf.random.uniform([], maxval=1, dtype=tf.int64))
    reopen, _ = seeding.order_of_seed(augmented, base, worker=0)
    return [int(x) for x in reopen(0)]


def test_the_second_part_of_an_unseeded_shuffle_is_an_error():
    shuffled = tf.data.Dataset.range(20).shuffle(20, reshuffle_each_iteration=False)
    assert len(set(read(shuffled.take(15), base=1))) == 15
    with pytest.raises(ValueError, match="Pass `seed`"):
        read(shuffled.skip(15), base=2)


def test_the_parts_of_a_seeded_shuffle_are_disjoint():
    shuffled = tf.data.Dataset.range(20).shuffle(20, seed=3, reshuffle_each_iteration=False)
    assert sorted(read(shuffled.take(15), base=1) + read(shuffled.skip(15), base=2)) == list(range(20))
