"""At default settings, which compile with XLA, several GPUs draw the numbers and use the statistics of one GPU."""

import functools

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist_ext
from tests.support import random_programs as programs
from tests.synchronous.mirrored import oracle

pytestmark = [pytest.mark.processes, pytest.mark.gpu, pytest.mark.full]


def weights_after_training(branches, is_distributed):
    keras.config.set_floatx("float64")
    strategy = tfdist_ext.MultiWorkerMirroredStrategy(match_single_device=True) if is_distributed else None
    data = oracle.batched(programs.examples(15), 7)
    run = oracle.train(strategy, lambda: programs.model_of(branches), data, evaluates=False)
    assert run["model"].jit_compile
    return np.concatenate(run["weights"], None)


@pytest.mark.parametrize("other", ["two views", "batch normalization"])
def test_two_workers_equal_one_gpu(emulated_gpus, other):
    arguments = {"branches": ["dropout", "noise", other], "gpus_per_worker": 1}
    (expected,) = emulated_gpus.call(weights_after_training, is_distributed=False, **arguments)
    for actual in emulated_gpus.call(weights_after_training, is_distributed=True, num_workers=2, **arguments):
        np.testing.assert_allclose(actual, expected, rtol=0, atol=1e-9)


def stateful_noise(is_distributed, is_compiled):
    keras.utils.set_random_seed(1)
    with oracle.scope_of(tfdist_ext.MultiWorkerMirroredStrategy() if is_distributed else None):
        noise = keras.layers.Lambda(lambda x: x + tf.random.normal(tf.shape(x), dtype=x.dtype))
        model = keras.Sequential([keras.Input((3,)), noise])
        model.compile(jit_compile=is_compiled)
    return model.predict(np.zeros((11, 3)), batch_size=4, verbose=0)


def test_stateful_numbers_equal_one_gpu_and_are_independent_under_xla(emulated_gpus):
    call = functools.partial(emulated_gpus.call, stateful_noise, gpus_per_worker=1)
    (expected,) = call(is_distributed=False, is_compiled=False)
    np.testing.assert_array_equal(call(is_distributed=True, is_compiled=False, num_workers=2), [expected] * 2)
    compiled, _ = call(is_distributed=True, is_compiled=True, num_workers=2)
    assert np.unique(compiled).size == compiled.size
