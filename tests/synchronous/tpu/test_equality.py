"""With `match_single_device`, Keras' loops on a TPU give the results of one XLA-compiled device."""

import dataclasses
import functools

import keras
import numpy as np
import pytest
import tensorflow as tf
from keras import layers

from tests.support import tpu_emulator as emulator
from tests.synchronous.tpu import cases
from tests.synchronous.tpu.cases import BATCH, CASES, LABELS, ROWS, Case, strategy_on

pytestmark = [pytest.mark.processes, pytest.mark.tpu]
# The rounding of the policy's compute dtype.
TOLERANCES = {"float32": 1e-5, "mixed_float16": 1e-3, "mixed_bfloat16": 2e-2}
WITH_STATE = Case(cases.dense(layers.BatchNormalization, lambda: layers.Dropout(0.3)))


def assert_close(actual, expected, tolerance=1e-5):
    assert actual.keys() == expected.keys()
    for name, value in expected.items():
        np.testing.assert_allclose(actual[name], value, atol=tolerance, equal_nan=False, err_msg=str(name))


@functools.cache
def reference(name):
    return cases.results(CASES[name])[0]


def tier_of(name, cores):
    return () if (name, cores) in (("batch_norm", 4), ("own_step", 4)) else pytest.mark.full


@pytest.mark.parametrize(
    ("name", "cores"),
    [pytest.param(name, cores, marks=tier_of(name, cores)) for name in CASES for cores in (1, 4, 8)],
)
def test_a_program_equals_one_device(name, cores):
    case = CASES[name]
    found, compilations = cases.results(case, strategy_on(cores))
    assert_close(found, reference(name), TOLERANCES[case.policy])
    assert compilations == (1 if case.is_padded else 2)


def compare(run, case=WITH_STATE, cores=4):
    """Calls `run(model, strategy)` on one device and on some cores. Returns the compilations of the latter."""

    def results(strategy):
        model = case.build(strategy)
        found = keras.tree.flatten(run(model, strategy or tf.distribute.get_strategy()))
        return dict(enumerate([*found, *map(np.array, model.variables)]))

    expected = results(None)
    assert_close(results(strategy_on(cores)), expected)
    return len(emulator.compilations)


@pytest.mark.full
@pytest.mark.parametrize("batch_size", [3, 10, 32])
def test_arrays_of_any_batch_size_need_one_compilation_for_each_step(batch_size):
    def run(model, _):
        options = {"validation_split": 0.25, "class_weight": {0: 1.0, 1: 3.0}, "shuffle": False}
        return model.fit(ROWS, LABELS, batch_size, epochs=2, verbose=0, **options).history

    assert compare(run) == 2


@pytest.mark.full
def test_single_batches_reuse_a_program_that_is_large_enough():
    def run(model, _):
        return [
            [model.train_on_batch(x, y), model.test_on_batch(x, y), model.predict_on_batch(x)]
            for x, y in ((ROWS[:size], LABELS[:size]) for size in (8, 5, 2))
        ]

    assert compare(run) == 3


@pytest.mark.full
@pytest.mark.parametrize("steps_per_execution", [1, 3])
def test_a_dataset_that_the_strategy_has_distributed(steps_per_execution):
    def run(model, strategy):
        dataset = strategy.experimental_distribute_dataset(WITH_STATE.dataset().repeat())
        return model.fit(dataset, epochs=2, steps_per_epoch=6, verbose=0, shuffle=False).history

    case = dataclasses.replace(WITH_STATE, options=lambda: {"steps_per_execution": steps_per_execution})
    assert compare(run, case) == 1


@pytest.mark.full
@pytest.mark.parametrize("steps_per_execution", [1, 4])
def test_each_length_of_sequences_is_padded_to_its_own_batch_size(steps_per_execution):
    def batches():
        for size, length in ((8, 2), (8, 2), (4, 5), (8, 2), (3, 5), (5, 2)):
            yield cases.SEQUENCES[:size, :length], LABELS[:size]

    def run(model, _):
        specs = tf.TensorSpec([None, None, 4]), tf.TensorSpec([None, 1])
        dataset = tf.data.Dataset.from_generator(batches, output_signature=specs)
        return model.fit(dataset, verbose=0, shuffle=False).history

    case = Case(
        lambda: keras.Sequential([keras.Input((None, 4)), layers.GlobalAveragePooling1D(), layers.Dense(1)]),
        options=lambda: {"steps_per_execution": steps_per_execution},
    )
    assert compare(run, case) == 2


@pytest.mark.full
def test_a_custom_loop_clips_and_accumulates_the_gradients_of_the_global_batch():
    def run(model, strategy):
        def step(x, y):
            with tf.GradientTape() as tape:
                loss = model.compute_loss(x, y, model(x))
            model.optimizer.apply(tape.gradient(loss, model.trainable_weights), model.trainable_weights)

        with strategy.scope():
            model.optimizer.build(model.trainable_weights)
        dataset = tf.data.Dataset.from_tensor_slices((ROWS, LABELS)).batch(BATCH, drop_remainder=True)
        distributed = tf.function(lambda batch: strategy.run(step, batch))
        for batch in strategy.experimental_distribute_dataset(dataset):
            distributed(batch)
        return list(map(np.array, model.optimizer.variables))

    compare(run, Case(optimizer=cases.sgd(clipnorm=0.01, gradient_accumulation_steps=2)))


@pytest.mark.full
def test_gradients_are_summed_once_in_32_bits():
    case = Case(cases.dense(lambda: layers.Dense(1024)), policy="mixed_bfloat16")
    model = case.build(strategy_on(8))
    model.fit(case.dataset(), verbose=0, shuffle=False)
    (program,) = emulator.compilations
    assert 1 <= program.summed_bytes / (4 * model.count_params()) < 1.01
    assert not [line for line in program.hlo.splitlines() if " all-reduce(" in line and "bf16" in line]


@pytest.mark.full
def test_the_cores_give_their_examples_different_stateful_noise():
    with strategy_on(4).scope():
        model = keras.Sequential([keras.Input((4,)), layers.Lambda(lambda x: tf.random.normal(tf.shape(x)))])
    assert len(np.unique(model.predict(ROWS[:8], verbose=0))) == 32


@pytest.mark.full
@pytest.mark.parametrize(("num_ids", "num_rows"), [(16, 2 * 16), (1000, BATCH * 6)])
def test_a_table_exchanges_its_rows_or_two_moments_whichever_is_less(num_ids, num_rows):
    def create():
        tokens = keras.Input((6,), dtype="int32")
        return keras.Sequential([tokens, layers.Embedding(num_ids, 512), layers.GlobalAveragePooling1D()])

    Case(create, optimizer=cases.adam).build(strategy_on(4)).fit(
        cases.TOKENS, LABELS, batch_size=BATCH, verbose=0
    )
    (program,) = emulator.compilations
    assert program.summed_bytes == pytest.approx(4 * 512 * num_rows, rel=0.01)
