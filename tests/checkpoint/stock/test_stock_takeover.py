"""A job that TensorFlow alone trained for two epochs continues on a cluster, and equals the uninterrupted run."""

import functools
import shutil
import subprocess
import sys

import keras
import numpy as np
import pytest

import tfdist_ext
from tests.checkpoint.stock import stock_jobs
from tfdist_ext import errors
from tfdist_ext.checkpoint import TrainingCheckpointManager, TrainingState
from tfdist_ext.layers import ShardedEmbedding

pytestmark = [pytest.mark.processes, pytest.mark.full]
# Only the order of sums differs: some units of 1e-16 in each of 12 steps, which Adam can amplify by 1 / epsilon.
TOLERANCE = 1e-9


@pytest.fixture(scope="module")
def stock(tmp_path_factory):
    path = tmp_path_factory.mktemp("stock")
    subprocess.run([sys.executable, stock_jobs.__file__, path], check=True, timeout=600)
    return path


def continued(directory, kind):
    stock_jobs.use_float64()
    size, rows, table = 8, 48, keras.layers.Embedding
    if "servers" in kind:
        partitioner = (
            tfdist_ext.experimental.partitioners.FixedShardsPartitioner(2) if "sharded" in kind else None
        )
        cluster, size = tfdist_ext.cluster.in_process(2, 2), 4
        strategy = tfdist_ext.ParameterServerStrategy(
            cluster, partitioner, update_policy=tfdist_ext.Synchronous()
        )
    else:
        strategy = tfdist_ext.MultiWorkerMirroredStrategy()
        directory += "-other" * ("own disks" in kind and strategy.process_group.rank)
        table = functools.partial(ShardedEmbedding, shard_over_workers=True) if "sharded" in kind else table
        rows += kind == "mismatch"
    keras.utils.set_random_seed(1)
    with strategy.scope():
        model = stock_jobs.network(rows=rows, table=table)
    state = TrainingState(model, stock_jobs.batches(size))
    callbacks = [TrainingCheckpointManager(state, directory).keras_callback()]
    try:
        history = model.fit(state.dataset, epochs=4, shuffle=False, verbose=0, callbacks=callbacks)
    except errors.CheckpointMismatchError as error:
        return str(error)
    return history.epoch, stock_jobs.values(model)


KINDS = ["workers", "workers with own disks", "sharded workers", "servers", "sharded servers"]


@pytest.mark.parametrize("kind", KINDS)
def test_it_equals_the_uninterrupted_run(worker_pool, stock, tmp_path, kind):
    directory = str(shutil.copytree(stock, tmp_path / "run"))
    where = {"num_workers": 1, "fresh": True} if "servers" in kind else {"num_workers": 2}
    for epochs, values in worker_pool.run(continued, directory=directory, kind=kind, **where):
        assert epochs == [2, 3]
        np.testing.assert_allclose(values, np.load(stock / "expected.npy"), rtol=0, atol=TOLERANCE)
    assert all((tmp_path / "run" / path.name).read_bytes() == path.read_bytes() for path in stock.iterdir())


def test_all_workers_report_a_mismatch(worker_pool, stock, tmp_path):
    directory = str(shutil.copytree(stock, tmp_path / "run"))
    for message in worker_pool.run(continued, num_workers=2, directory=directory, kind="mismatch"):
        assert "float64[48, 4] in the checkpoint, float64[49, 4] in the program" in message
