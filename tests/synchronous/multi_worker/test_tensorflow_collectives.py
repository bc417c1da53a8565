"""The second implementation: floats summed by TensorFlow's own collectives. The values are those of the ring."""

import json
import os
import socket
from unittest import mock

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist_ext
from tests.support import device_graphs
from tests.synchronous.multi_worker.agreement import (
    assert_identical,
    linear_model,
    logged,
    make_strategy,
    pairs,
)
from tfdist_ext._src.cluster.servers.reachability import open_sockets
from tfdist_ext._src.synchronous import backends, process_groups

pytestmark = pytest.mark.processes


def embedding_step(strategy):
    """Two workers touch rows 3, 3, 5 and 3, 5, 7 of a table of zeros; the loss is a sum."""
    with strategy.scope():
        embedding = keras.layers.Embedding(10, 4, embeddings_initializer="zeros")
        model = keras.Sequential([keras.Input((3,), dtype="int32"), embedding])
        model.compile(keras.optimizers.SGD(1.0), keras.losses.MeanSquaredError(reduction="sum"))
    ids = np.array([[3, 3, 5], [3, 5, 7]], "int32")
    model.fit(tf.data.Dataset.from_tensor_slices((ids, np.ones((2, 3, 4), "float32"))).batch(2), verbose=0)
    return embedding.get_weights()[0]


def sum_of_no_rows(strategy):
    def empty(ids):
        return tf.IndexedSlices(tf.ones([tf.size(ids), 4]), ids, tf.constant([10, 4]))

    @tf.function(input_signature=[tf.TensorSpec([None], tf.int32)])
    def total(ids):
        summed = strategy.run(lambda: tf.distribute.get_replica_context().all_reduce("SUM", empty(ids)))
        return strategy.experimental_local_results(summed)[0].values

    return total(tf.zeros([0], tf.int32)).shape


def train_with_tensorflow_collectives():
    strategy = make_strategy(all_reduce="tensorflow")
    model = linear_model(strategy, metrics=["mae"])
    history = model.fit(pairs([3, 3, 3, 3, 9], 4), verbose=0).history
    prediction = model.predict(np.arange(5, dtype="float32")[:, None], batch_size=4, verbose=0)
    # G5: a second strategy of the process, which shares the links of the first.
    second = linear_model(make_strategy(all_reduce="tensorflow"))
    second.fit(pairs([3, 3, 3, 3, 9], 4), verbose=0)
    weights = [model.get_weights()[0].item(), second.get_weights()[0].item()]
    assert sum_of_no_rows(strategy) == (0, 4)
    return weights, history, prediction, embedding_step(strategy)


@pytest.mark.full
def test_g5_ragged_batches_sparse_gradients_and_two_strategies_over_tensorflow_collectives(worker_pool):
    # Once started, TensorFlow's collective runtime stays with its process: these are not used again.
    results = worker_pool.run(train_with_tensorflow_collectives, num_workers=2, fresh=True)
    assert_identical(results)
    weights, history, prediction, table = results[0]
    assert weights == [12.0, 12.0]  # Case S2: 0 + 2 * 3, then 6 + 2 * (9 - 6).
    assert history == {"loss": [9.0], "mae": [3.0]}  # |3 - 0| in four rows and |9 - 6| in one
    np.testing.assert_array_equal(prediction.ravel(), 12.0 * np.arange(5))
    expected = np.zeros((10, 4))
    for row, occurrences in {3: 3, 5: 2, 7: 1}.items():
        expected[row] = 0.5 * occurrences  # Each occurrence adds 2 * 1 / 4.
    np.testing.assert_array_equal(table, expected)


def check_graphs_of_two_devices():
    # TensorFlow ignores the hint on CPUs.
    options = tf.distribute.experimental.CommunicationOptions(implementation="NCCL", timeout_seconds=300)
    with logged() as lines:
        strategy = make_strategy(communication_options=options)
    assert sum("on CPU:0, CPU:1; all-reduce: TensorFlow collectives (ring)" in line for line in lines) == 1
    operations = device_graphs.check_training_step(strategy)
    collectives = [op for op in operations if op.type.startswith("Collective")]
    assert {op.get_attr("communication_hint") for op in collectives} == {b"nccl"}
    assert {int(tf.get_static_value(op.inputs[1])) for op in collectives} == {4}
    # With a timeout, each run of a collective leaves threads asleep until it expires.
    assert {op.get_attr("timeout_seconds") for op in collectives} == {0}

    def replica_step():
        context = tf.distribute.get_replica_context()
        return context.all_reduce("MEAN", tf.cast(context.replica_id_in_sync_group, tf.float32))

    loop = tf.function(lambda: strategy.reduce("SUM", strategy.run(replica_step), axis=None))
    assert float(loop()) == 4 * 1.5
    assert not [op for op in device_graphs.operations_of(loop) if "PyFunc" in op.type]
    return [
        one.getsockname()[0] == "127.0.0.1"
        or one.getsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, 16) == b"lo\0"
        for one in open_sockets()
        if one.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN)
    ]


@pytest.mark.full
def test_steps_stay_on_their_devices_and_listeners_on_loopback(worker_pool):
    for on_loopback in worker_pool.run(
        check_graphs_of_two_devices, devices=2, fresh=True, timeout_seconds=180
    ):
        assert len(on_loopback) >= 2 and all(on_loopback)


def create_with_mocked_gpus(num_gpus):
    cpus = tf.config.get_visible_devices("CPU")
    os.environ["CUDA_VISIBLE_DEVICES"] = str(tfdist_ext.cluster.resolve().rank)
    with mock.patch.object(
        tf.config, "get_visible_devices", lambda kind: cpus * num_gpus if kind == "GPU" else cpus
    ):
        try:
            strategy = tfdist_ext.strategy_from_environment()
        except tfdist_ext.ConfigurationMismatchError as error:
            return error.field
    devices = [device[-5:] for device in strategy.extended.worker_devices]
    return [devices, strategy.extended.backend, strategy.cluster_resolver.num_accelerators()]


@pytest.mark.ci_cases("counts2-devices")
@pytest.mark.parametrize(
    ("counts", "expected"),
    [
        ((2, 2), [["GPU:0", "GPU:1"], "TensorFlow collectives (NCCL)", {"GPU": 2}]),
        ((2, 1), "devices"),
        ((2, 0), "devices"),
    ],
)
def test_visible_gpus_get_the_replicas_and_nccl_if_all_workers_have_as_many(worker_pool, counts, expected):
    per_worker = [{"num_gpus": count} for count in counts]
    assert worker_pool.run(create_with_mocked_gpus, per_worker=per_worker, fresh=True) == [expected] * 2


REMOTE = {"worker": ["192.0.2.1:2222", "192.0.2.2:2222"]}


@pytest.mark.parametrize("secret", [None, "correct horse battery"])
def test_g6_gradients_leave_the_machine_in_clear_only_if_asked_to(monkeypatch, secret):
    config = json.dumps({"cluster": REMOTE, "task": {"type": "worker", "index": 0}})
    monkeypatch.setenv("TF_CONFIG", config)
    with pytest.raises(
        tfdist_ext.AuthenticationError, match='neither encrypt.*`insecure=True`.*all_reduce="ring"'
    ):
        make_strategy(all_reduce="tensorflow", cluster_secret=secret)


@pytest.mark.parametrize("all_reduce", ["ring", "tensorflow"])
@pytest.mark.parametrize("secret", [None, "correct horse battery"])
def test_a_trusted_network_needs_no_argument_and_keeps_the_secret(monkeypatch, all_reduce, secret):
    monkeypatch.setenv("TF_CONFIG", json.dumps({"cluster": REMOTE, "task": {"type": "worker", "index": 0}}))
    monkeypatch.setenv("TFDIST_EXT_TRUSTED_NETWORK", "1")
    monkeypatch.setattr(process_groups, "join", join := mock.Mock(side_effect=InterruptedError))
    with pytest.raises(InterruptedError):
        tfdist_ext.strategy_from_environment(all_reduce=all_reduce, cluster_secret=secret)
    *_, options = join.call_args.args
    assert (options.secret, options.insecure) == (secret, not secret)


def test_g6_on_this_machine_the_secret_is_said_to_protect_links_alone(caplog):
    addresses = ["127.0.0.1:2222", "127.0.0.1:2223"]
    task = tfdist_ext.cluster.Task("worker", 0)
    cluster = tfdist_ext.cluster.ClusterSpecification.from_jobs({"worker": addresses}, task=task)
    backends.protection("tensorflow", cluster, "correct horse battery", insecure=False)
    assert "The cluster secret does not protect gradients" in caplog.text


def make_it_too_late():
    tf.constant(1.0) + 1.0
    try:
        make_strategy(all_reduce="tensorflow")
    except RuntimeError as error:
        return str(error)
    return None


@pytest.mark.full
def test_M10_an_op_before_the_strategy_is_named_where_tensorflow_minds(worker_pool):
    # TF#30551. With the ring it is harmless (test_start.py).
    for message in worker_pool.run(make_it_too_late, num_workers=2, fresh=True):
        assert "Create the strategy first" in message
