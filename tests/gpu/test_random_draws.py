"""At default settings, which compile with XLA, several GPUs draw the numbers and use the statistics of one GPU."""

import keras
import numpy as np
import pytest

import tfdist_ext
from tests import random_programs as programs
from tests.single_host import oracle

pytestmark = [pytest.mark.gpu, pytest.mark.full]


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
