"""Fused updates and XLA are used where they should be, and give the single-device result."""

from unittest import mock

import keras
import pytest
import tensorflow as tf

from tests.conformance.matrix import analyzed, models
from tests.support.tiers import short
from tests.synchronous.mirrored import oracle
from tests.synchronous.mirrored import programs_of_a_kind as custom
from tests.synchronous.mirrored.test_kinds_of_programs import assert_equal_to_one_device, regression
from tfdist_ext._src.base import compat
from tfdist_ext._src.step.keras import fused_updates

pytestmark = pytest.mark.usefixtures("float64")
optimizers = keras.optimizers


def nodes_of(function):
    definition = compat.concrete_graphs(function)[0].as_graph_def()
    return [*definition.node, *(node for inner in definition.library.function for node in inner.node_def)]


def marked(nodes, attribute):
    return [node for node in nodes if attribute in node.attr and node.attr[attribute].b]


class OwnRule(optimizers.Adam):
    def update_step(self, gradient, variable, learning_rate):
        super().update_step(gradient + 1, variable, learning_rate)


UPDATES = {
    "AdamW": (lambda: optimizers.AdamW(0.01, 0.1, global_clipnorm=0.1, use_ema=True), "ResourceApplyAdam"),
    "scaled and accumulated": (
        lambda: optimizers.LossScaleOptimizer(optimizers.Adam(0.01, gradient_accumulation_steps=2)),
        "ResourceApplyAdam",
    ),
    "SGD": (lambda: optimizers.SGD(optimizers.schedules.CosineDecay(0.1, 9)), "ResourceApplyGradientDescent"),
    "momentum": (lambda: optimizers.SGD(0.1, 0.9), "ResourceApplyKerasMomentum"),
    "Nesterov": (lambda: optimizers.SGD(0.1, 0.9, nesterov=True), "ResourceApplyKerasMomentum"),
    "AMSGrad": (lambda: optimizers.Adam(amsgrad=True), "XLA"),
    **{n: (getattr(optimizers, n), "XLA") for n in "Adadelta Adagrad Adamax Ftrl Lion Nadam RMSprop".split()},
    "subclass": (OwnRule, None),
}


@pytest.mark.parametrize("name", short(["AdamW"], list(UPDATES)))
def test_fused_update(name, monkeypatch):
    monkeypatch.setattr(fused_updates, "_MIN_KERNEL_ELEMENTS", 10)
    monkeypatch.setattr(fused_updates, "_MIN_XLA_ELEMENTS", 10)
    make, expected = UPDATES[name]
    one, two = (
        oracle.train(strategy, lambda: models.dense_model(make), regression(), evaluates=False)
        for strategy in (None, oracle.mirrored(2))
    )
    oracle.assert_same_run(two, one, 1e-12)
    nodes = nodes_of(two["model"].train_function)
    used = {node.op for node in nodes if node.op.startswith("ResourceApply")}
    assert used | {"XLA" for _ in marked(nodes, "_XlaMustCompile")} == {expected} - {None}


@pytest.mark.full
@pytest.mark.parametrize("in_place", [False, True])
def test_jit_compile_false_keeps_xla_out_of_the_update(in_place, monkeypatch):
    monkeypatch.setattr(fused_updates, "_MIN_KERNEL_ELEMENTS", 10)
    monkeypatch.setattr(fused_updates, "_MIN_XLA_ELEMENTS", 10)

    class TwoUpdates(keras.Sequential):
        def train_step(self, data):
            super().train_step(data)
            return super().train_step(data)

    with oracle.mirrored(2).scope():
        model = (TwoUpdates if in_place else keras.Sequential)([keras.Input((4,)), keras.layers.Dense(4)])
        for jit_compile in (False, "auto"):
            model.compile("adagrad", "mse", jit_compile=jit_compile)
            model.fit(tf.ones((4, 4)), tf.ones((4, 4)), verbose=0)
            assert bool(marked(nodes_of(model.train_function), "_XlaMustCompile")) == bool(jit_compile)


@pytest.mark.parametrize(("size", "uses_kernel"), [(2**30, True), (2**31, False)])
def test_adams_kernel_gets_no_size_that_overflows_int32(size, uses_kernel):
    variable = mock.Mock(shape=tf.TensorShape([size]), dtype=tf.float32)
    with mock.patch.object(fused_updates, "_adam") as kernel:
        fused_updates._update(optimizers.Adam(), keras_rule := mock.Mock(), False, None, variable, None)
    assert (kernel.called, keras_rule.called) == (uses_kernel, not uses_kernel)


@pytest.mark.full
def test_each_replica_is_one_xla_program():
    model = assert_equal_to_one_device(
        lambda: models.dense_model(models.sgd, jit_compile=True), regression()
    )["model"]
    x, _ = oracle.regression_data(5)
    assert model.predict(x, batch_size=4, verbose=0) == pytest.approx(model(x).numpy(), abs=1e-12)
    for function in (model.train_function, model.test_function, model.predict_function):
        assert len(marked(nodes_of(function), "_XlaMustCompile")) == 2


def counted_in_python(model, x, y):
    tf.numpy_function(len, [x], tf.int64)
    return custom.STEP_LOSSES["mean"](model, x, y)


@pytest.mark.full
@pytest.mark.parametrize("loss", [analyzed.PARALLEL_LOSSES["per token"], counted_in_python])
def test_parts_between_collectives_or_python_calls_are_clustered(loss):
    run = oracle.train(oracle.mirrored(2), lambda: custom.by_hand(loss, jit_compile=True), regression())
    oracle.assert_same_run(run, oracle.train(None, lambda: custom.by_hand(loss), regression()))
    assert "MatMul" in {node.op for node in marked(nodes_of(run["model"].train_function), "_XlaCompile")}


@pytest.mark.parametrize(("replicas", "expected"), [(1, True), (2, False)])
def test_auto_compiles_one_replica_where_plain_keras_does(replicas, expected, monkeypatch):
    with oracle.mirrored(replicas).scope():
        assert not models.dense_model(models.sgd).jit_compile
        monkeypatch.setattr(
            tf.config, "list_physical_devices", lambda: [tf.config.PhysicalDevice("GPU:0", "GPU")]
        )
        assert models.dense_model(models.sgd).jit_compile is expected


def through_an_unbounded_loop(model, x, y):
    _, output = tf.while_loop(lambda i, _: i < 3, lambda i, z: (i + 1, tf.tanh(z)), (0, model(x)))
    return tf.reduce_mean((output - y) ** 2)


@pytest.mark.full
def test_a_loop_that_xla_cannot_differentiate_runs_outside_of_it():
    loss = through_an_unbounded_loop
    run = oracle.train(oracle.mirrored(2), lambda: custom.by_hand(loss, jit_compile=True), regression())
    oracle.assert_same_run(run, oracle.train(None, lambda: custom.by_hand(loss), regression()))


@pytest.mark.full
def test_large_gradients_of_an_empty_replica_are_masked():
    def build():
        layers = keras.layers
        normalization = layers.BatchNormalization(synchronized=True)
        model = keras.Sequential([keras.Input((256,)), layers.Dense(256), normalization, layers.Dense(1)])
        model.compile("sgd", "mse")
        return model

    x = tf.random.stateless_normal((5, 256), (1, 2), dtype=tf.float64)
    data = tf.data.Dataset.from_tensor_slices((x, x[:, :1])).batch(4)
    assert_equal_to_one_device(build, data)
