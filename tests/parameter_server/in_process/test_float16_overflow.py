"""Rounds on parameter servers divide a batch too, so the warning names dynamic loss scaling in float16."""

import keras
import numpy as np
import pytest

from tests.parameter_server.in_process import models
from tests.synchronous.multi_worker.agreement import logged

pytestmark = pytest.mark.processes


def warnings_of(cluster, policy):
    with logged() as lines:
        with models.strategy(cluster, policy).scope():
            model = keras.Sequential([keras.Input((1,)), keras.layers.Dense(1, dtype="mixed_float16")])
            model.compile(keras.optimizers.LossScaleOptimizer(keras.optimizers.SGD()), "mae")
        model.fit(models.batched((np.ones((8, 1), "float32"),) * 2, 2), shuffle=False, verbose=0)
    return "\n".join(lines)


@pytest.mark.full
@pytest.mark.parametrize("policy", ["synchronous", "bounded 0"])
def test_only_rounds_name_loss_scaling(chief, policy):
    assert ("loss scaling can skip" in chief(warnings_of, policy=policy)) == (policy == "synchronous")
