"""TFDIST_EXT_BUCKET_BYTES is the default size of a gradient bucket, and must be the same on all workers."""

import os
from unittest import mock

import pytest
import tensorflow as tf

import tfdist_ext
from tfdist_ext._src.cluster import environment

pytestmark = pytest.mark.processes


def count_buckets(variable, bytes_per_pack):
    options = tf.distribute.experimental.CommunicationOptions(bytes_per_pack=bytes_per_pack)
    with mock.patch.dict(os.environ, {environment.BUCKET_BYTES: variable}):
        strategy = tfdist_ext.MultiWorkerMirroredStrategy(communication_options=options)
    return len(strategy.extended.groups.world.plan([tf.zeros(4)] * 6))


@pytest.mark.parametrize(("variable", "bytes_per_pack", "count"), [("", 0, 1), ("32", 0, 3), ("32", 48, 2)])
def test_the_variable_applies_unless_the_script_decides(worker_pool, variable, bytes_per_pack, count):
    assert worker_pool.run(count_buckets, variable=variable, bytes_per_pack=bytes_per_pack) == [count] * 2


def set_on_one_worker():
    with pytest.raises(tfdist_ext.ConfigurationMismatchError) as caught:
        count_buckets(["", "32"][tfdist_ext.cluster.resolve().rank], 0)
    return str(caught.value)


def test_workers_must_agree(worker_pool):
    for message in worker_pool.run(set_on_one_worker, fresh=True):
        assert "differ in TFDIST_EXT_BUCKET_BYTES: None on worker:0, 32 on worker:1" in message
