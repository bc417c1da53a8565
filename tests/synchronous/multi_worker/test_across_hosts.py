"""Training on workers that believe themselves on several hosts: results, traffic on the links, and overlap."""

import threading
from unittest import mock

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist_ext
from tests.synchronous.mirrored import oracle
from tests.synchronous.multi_worker.agreement import assert_identical, make_strategy
from tfdist_ext._src.collectives.transport.mesh import Mesh
from tfdist_ext._src.collectives.transport.routes import EMPTY
from tfdist_ext.collectives import ProcessGroup

pytestmark = [pytest.mark.processes, pytest.mark.full]

WIDTH, DEPTH, STEPS, BATCH = 256, 4, 3, 12
GRADIENT_BYTES = 8 * DEPTH * (WIDTH + 1) * WIDTH
OPTIONS = {
    "default": {},
    "shard_optimizer": {"shard_optimizer": True},
    "shard_weights": {"shard_weights": True},
    "bfloat16": {"transfer_dtype": "bfloat16"},
    "float16 and shard_optimizer": {"transfer_dtype": "float16", "shard_optimizer": True},
}


def strategy_on(hosts, **options):
    keras.config.set_floatx("float64")
    keras.config.set_dtype_policy("float64")
    if not hosts:
        return None
    with mock.patch(
        "tfdist_ext._src.collectives.transport.bulk._this_host",
        lambda: hosts[tfdist_ext.cluster.resolve().rank],
    ):
        return make_strategy(**options)


def fit(strategy, make_model, *callbacks):
    keras.utils.set_random_seed(1)
    with oracle.scope_of(strategy):
        model = make_model()
        model.compile(keras.optimizers.SGD(0.1, momentum=0.9), "mse")
    # The last batch leaves some workers without examples.
    x = np.random.default_rng(0).normal(size=(STEPS * BATCH + 2, WIDTH))
    model.fit(x, x, BATCH, shuffle=False, verbose=0, callbacks=list(callbacks))
    return model.get_weights()


def train_with_all_options(hosts):
    results, sent, send = {}, [0], Mesh.send

    def counted(mesh, rank, body, payload=EMPTY, **options):
        sent[0] += payload.nbytes * (hosts[rank] != hosts[mesh._rank])
        return send(mesh, rank, body, payload, **options)

    def make_model():
        return keras.Sequential(
            [keras.Input((WIDTH,)), *(keras.layers.Dense(WIDTH, "tanh") for _ in range(DEPTH))]
        )

    for name in [*OPTIONS, "again"] if hosts else ["default"]:
        totals = []
        note = keras.callbacks.LambdaCallback(
            on_train_batch_end=lambda batch, logs, to=totals: to.append(sent[0])
        )
        with mock.patch.object(Mesh, "send", counted):
            weights = fit(strategy_on(hosts, **OPTIONS.get(name, {})), make_model, note)
        results[name] = weights, (totals[STEPS - 1] - totals[0]) / (STEPS - 1)
    return results


@pytest.mark.parametrize("hosts", ["abab", "abbc"])
def test_training_equals_one_device_and_crosses_each_link_once(worker_pool, hosts):
    (alone,) = worker_pool.run(train_with_all_options, num_workers=1, fresh=True, hosts="")
    results = worker_pool.run(
        train_with_all_options, num_workers=4, fresh=True, timeout_seconds=600, hosts=hosts
    )
    assert_identical([results[0]["default"][0], results[0]["again"][0]])
    one_way = (len(set(hosts)) - 1) * GRADIENT_BYTES
    # Sharded weights are gathered for both passes, and a sharded update sends the new weights in full.
    for name, num_ways in zip(OPTIONS, (2, 2, 3, 0.5, 1.25), strict=True):
        assert_identical([result[name][0] for result in results])
        for found, expected in zip(results[0][name][0], alone["default"][0], strict=True):
            np.testing.assert_allclose(
                found, expected, rtol=0, atol=2e-5 if "16" in name else 1e-12, err_msg=name
            )
        assert (
            one_way * num_ways / 2 < sum(result[name][1] for result in results) <= 1.05 * one_way * num_ways
        ), name


def train_with_a_gate(hosts, has_statistics):
    """The backward pass of the first layer waits until a bucket of the same step has been submitted."""
    submitted, opened, submit = threading.Event(), [], ProcessGroup.submit_all_reduce

    def noted(group, buffer, *, name, **options):
        if name.startswith("gradients/early 1 "):
            submitted.set()
        return submit(group, buffer, name=name, **options)

    def wait(gradient):
        if is_training.is_set():
            opened.append(submitted.wait(60))
        return gradient.copy()

    @tfdist_ext.batch.reduction("mean")
    class Net(keras.Model):
        def __init__(self):
            super().__init__()
            # The variables are listed in the order of the backward pass, not of the forward pass.
            self.stack = [keras.layers.Dense(WIDTH, "tanh") for _ in range(DEPTH)]
            self.norms = [
                keras.layers.BatchNormalization(synchronized=True) for _ in range(DEPTH * has_statistics)
            ]
            self(np.zeros((2, WIDTH)))

        def call(self, x, training=False):
            for index in reversed(range(DEPTH)):
                x = self.stack[index](x)
                x = self.norms[index](x, training=training) if has_statistics else x
                if index == DEPTH - 1:
                    x = tf.custom_gradient(
                        lambda x: (
                            tf.identity(x),
                            lambda g: tf.ensure_shape(tf.numpy_function(wait, [g], g.dtype), g.shape),
                        )
                    )(x)
            return x

    def after_step(batch, logs):
        submitted.clear()
        if hosts:
            is_training.set()  # Not before, because the check of the first step does not communicate.

    is_training = threading.Event()
    with mock.patch.object(ProcessGroup, "submit_all_reduce", noted):
        return fit(
            strategy_on(hosts), Net, keras.callbacks.LambdaCallback(on_train_batch_end=after_step)
        ), opened


@pytest.mark.parametrize("has_statistics", [False, True])
def test_gradients_leave_during_a_stateful_backward_pass_in_its_order(worker_pool, has_statistics):
    arguments = {"fresh": True, "timeout_seconds": 600, "has_statistics": has_statistics}
    ((expected, _),) = worker_pool.run(train_with_a_gate, num_workers=1, hosts="", **arguments)
    weights, opened = zip(
        *worker_pool.run(train_with_a_gate, num_workers=3, hosts="aba", **arguments), strict=True
    )
    assert all(len(one) >= STEPS - 1 and all(one) for one in opened)
    assert_identical(weights)
    for found, one in zip(weights[0], expected, strict=True):
        np.testing.assert_allclose(found, one, rtol=0, atol=1e-10)
