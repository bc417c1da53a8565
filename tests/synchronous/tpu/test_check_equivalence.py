"""`check_equivalence` accepts the exact TPU step, and names the true cause of other differences."""

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist_ext
from tests.support import tpu_emulator as emulator
from tfdist_ext._src.base import compat
from tfdist_ext.diagnostics import check_equivalence

pytestmark = [pytest.mark.processes, pytest.mark.tpu, pytest.mark.full]


class OwnLoss(keras.Sequential):
    def compute_loss(self, x, y, y_pred, sample_weight, training=True):
        return tf.reduce_mean(tf.square(y - y_pred))


def check(*layers, kind=keras.Sequential, is_exact=True, jit_compile="auto", models=None, **options):
    def make_model():
        model = kind(
            [keras.Input((3,)), keras.layers.Dense(4), *(layer() for layer in layers), keras.layers.Dense(1)]
        )
        model.compile(keras.optimizers.SGD(0.1), "mse", metrics=["mae"], jit_compile=jit_compile)
        if models is not None:
            models.append(model)
        return model

    # The partial batch of TensorFlow's step cannot be emulated.
    rows = np.random.default_rng(0).random((21, 3), "float32")
    dataset = tf.data.Dataset.from_tensor_slices((rows, rows[:, :1])).batch(8, drop_remainder=not is_exact)
    strategy = tfdist_ext.TPUStrategy(emulator.resolver(4), match_single_device=is_exact)
    return check_equivalence(make_model, dataset, strategy, **options)


def dropout():
    return keras.layers.Dropout(0.5)


@pytest.mark.parametrize("kind", [keras.Sequential, OwnLoss])
def test_the_exact_step_is_equivalent(kind):
    report = check(keras.layers.BatchNormalization, dropout, kind=kind, rtol=3e-4)
    assert report and report.num_steps == 3 and report.examples_read_once, str(report)


@pytest.mark.parametrize(
    ("layers", "kind", "cause"),
    [
        ([], OwnLoss, "loss reduction"),
        ([keras.layers.BatchNormalization], keras.Sequential, "BatchNormalization"),
    ],
)
def test_tensorflows_step_gets_its_cause_and_the_remedy(layers, kind, cause):
    report = check(*layers, kind=kind, is_exact=False)
    assert report.likely_causes == (cause,)
    (advice,) = [line for line in str(report).splitlines() if line.startswith("Likely cause")]
    assert "TPU" in advice and "`match_single_device=False`" in advice


def test_another_random_generator_is_not_blamed_on_the_loss():
    # Without XLA, the CPU draws other numbers than the emulator, as it does beside a TPU.
    report = check(keras.layers.BatchNormalization, dropout, jit_compile=False)
    assert report.likely_causes == ("random draws",) and "A TPU draws other numbers" in str(report)


def test_the_default_tolerance_allows_for_bfloat16_and_the_cpu_needs_no_xla(monkeypatch):
    def inexact():
        factor = 1.004 if tf.distribute.has_strategy() else 1.0
        return keras.layers.Rescaling(factor)

    monkeypatch.setattr(compat, "has_xla_for_cpus", lambda: False)
    report = check(inexact, models=(models := []), steps=1)
    assert report and "host's CPU" in str(report) and not models[0].jit_compile
    assert not check(inexact, steps=1, rtol=3e-4)
