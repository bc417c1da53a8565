"""The checks of training that `tfdist-ext selftest` runs on a TPU. Each model takes one compilation."""

from __future__ import annotations

import functools
from collections.abc import Callable

import keras
import numpy as np
import tensorflow as tf

from tfdist_ext._src.data import digits_file
from tfdist_ext._src.step.keras import differences
from tfdist_ext._src.synchronous.tpu import tpu_connection
from tfdist_ext._src.synchronous.tpu.strategy import TPUStrategy
from tfdist_ext._src.tools.launch.checks import selftest_checks
from tfdist_ext._src.tools.launch.checks.selftest_checks import STEPS, CheckFailedError

# On eight cores, the partial batch fills two, a part of the third, and none of the others.
_BATCH_SIZE, _LAST_BATCH_SIZE = 64, 19
# Relative to how far training moves a variable. A TPU rounds the operands of products to bfloat16, which has 8 bits.
# Two programs on one TPU mostly round alike, but the order of their sums can tip a value; the CPU does not round.
_CORE_TOLERANCE, _CPU_TOLERANCE = 0.02, 0.1

# By name: how far each weight has moved, and the loss.
_Results = dict[str, np.ndarray]


def connect(name: str, directory: str) -> tuple[tf.distribute.TPUStrategy, dict[str, Callable[[], str]]]:
    """Returns a strategy for custom steps on all cores of a TPU, and the checks of training by label."""
    topologies = []
    resolver = tpu_connection.connect(
        name, initialize=lambda found: topologies.append(tf.tpu.experimental.initialize_tpu_system(found))
    )
    stock = TPUStrategy(resolver, match_single_device=False)
    if resolver.get_tpu_system_metadata().num_hosts > 1:
        return stock, {"training": lambda: "not checked, because `match_single_device` supports one TPU host"}
    strategy = TPUStrategy(resolver)
    return stock, {
        "one core": lambda: equality_with_one_core(strategy, topologies[0]),
        "CPU": lambda: equality_with_cpu(strategy),
        "checkpoint": lambda: selftest_checks.resume(
            strategy, directory, _make_model, lambda _: _dataset(), tolerance=0
        ),
    }


def equality_with_one_core(
    strategy: tf.distribute.TPUStrategy, topology: tf.tpu.experimental.Topology
) -> str:
    """Compares all cores with one core of the same TPU, which has the same arithmetic and random generator."""
    if (count := strategy.num_replicas_in_sync) == 1:
        return "not compared, because this TPU has one core"
    assignment = tf.tpu.experimental.DeviceAssignment.build(topology, num_replicas=1)
    one_core = TPUStrategy(strategy.cluster_resolver, assignment)
    expected, actual = (_train(one, _make_model) for one in (one_core, strategy))
    return _compare(f"with dropout, {count} cores differ from one", expected, actual, _CORE_TOLERANCE)


def equality_with_cpu(strategy: tf.distribute.TPUStrategy) -> str:
    """Compares the TPU with plain Keras on the host's CPU, which draws other random numbers."""
    make_model = functools.partial(_make_model, dropout=0)
    with tf.device("CPU:0"):
        expected = _train(tf.distribute.get_strategy(), make_model)
    actual = _train(strategy, make_model)
    return _compare("without dropout, the TPU differs from the CPU", expected, actual, _CPU_TOLERANCE)


def _make_model(dropout: float = 0.3) -> keras.Model:
    """Returns a model that does not amplify rounding errors, as ReLU, Adam or a bias before the normalization would."""
    keras.utils.set_random_seed(0)
    model = keras.Sequential(
        [
            keras.Input((64,)),
            keras.layers.Dense(32, use_bias=False, name="hidden"),
            keras.layers.BatchNormalization(momentum=0.5, name="normalization"),
            keras.layers.Activation("tanh"),
            keras.layers.Dropout(dropout),
            keras.layers.Dense(10, name="logits"),
        ]
    )
    optimizer = keras.optimizers.SGD(0.1, momentum=0.5, global_clipnorm=0.5, gradient_accumulation_steps=2)
    # The TPU build of TensorFlow has no XLA for its CPU, and a TPU compiles every step anyway.
    model.compile(optimizer, keras.losses.SparseCategoricalCrossentropy(from_logits=True), jit_compile=False)
    return model


def _dataset() -> tf.data.Dataset:
    count = (STEPS - 1) * _BATCH_SIZE + _LAST_BATCH_SIZE
    images, labels = (part[:count] for part in digits_file.read_digits())
    examples = (images.reshape(count, -1).astype("float32") / digits_file.MAX_PIXEL, labels.astype("int32"))
    return tf.data.Dataset.from_tensor_slices(examples).batch(
        _BATCH_SIZE, drop_remainder=count % _BATCH_SIZE == 0
    )


def _train(strategy: tf.distribute.Strategy, make_model: Callable[[], keras.Model]) -> _Results:
    with strategy.scope():
        model = make_model()
    differences.record_of(model).is_silent = True
    initial = model.get_weights()
    # The second epoch applies the accumulated gradients of the partial batch.
    history = model.fit(_dataset(), epochs=2, shuffle=False, verbose=0).history
    weights = zip(model.weights, initial, model.get_weights(), strict=True)
    changes = {weight.path.partition("/")[2]: final - first for weight, first, final in weights}
    return changes | {"loss": np.array(history["loss"])}


def _compare(subject: str, expected: _Results, actual: _Results, tolerance: float) -> str:
    errors = [
        np.linalg.norm(actual[name] - value) / np.linalg.norm(value) for name, value in expected.items()
    ]
    worst = int(np.argmax(errors))  # NaN counts as the largest.
    text = f"{subject} by {errors[worst]:.2g} in {list(expected)[worst]} (tolerance {tolerance})"
    if not errors[worst] <= tolerance:
        listed = ", ".join(f"{name} {error:.2g}" for name, error in zip(expected, errors, strict=True))
        raise CheckFailedError(f"{text}; all differences: {listed}")
    return text
