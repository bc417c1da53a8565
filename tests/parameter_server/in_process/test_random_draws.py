"""`Synchronous()` rounds draw the random numbers of one device, and so do `evaluate` and `predict`."""

import contextlib
from unittest import mock

import keras
import numpy as np
import pytest
import tensorflow as tf

from tests.parameter_server.in_process import models
from tests.support import random_programs as programs
from tests.support.one_device import in_written_order
from tests.support.tiers import short
from tests.synchronous.mirrored import oracle
from tfdist_ext._src.parameter_server.engine.half_push import HalfPush

pytestmark = pytest.mark.processes


def arrays(parts, size=6):
    x, y = programs.examples(11)
    return {"x": x, "y": y, "batch_size": size // parts}


def dataset(parts):
    return {"x": oracle.batched(programs.examples(11), 6 // parts).map(lambda x, y: (-x, y)).prefetch(1)}


def uneven(parts):
    bounds = [0, 1, 5, 8, 10][:: 3 - parts]
    x, y = map(tf.constant, programs.examples(10))
    return {
        "x": tf.data.Dataset.from_tensor_slices((bounds[:-1], bounds[1:])).map(lambda a, b: (x[a:b], y[a:b]))
    }


# The branches, the input of each `fit`, the arguments of `compile`, and whether pushes exchange anything.
CASES = {
    "two batch sizes": (["dropout", "no seed"], [arrays, lambda parts: arrays(parts, 4)], {}, False),
    "loops on workers": (["dropout", "shared mask"], [dataset], {"steps_per_execution": 2}, False),
    "layouts": (["time major", "two views", "gamma"], [dataset], {}, True),
    "uneven": (["dropout"], [uneven], {}, True),
    "gathered loss": (["dropout"], [dataset], {"loss": "dice"}, True),
    "gathered loss, uneven": (["dropout"], [uneven], {"loss": "dice"}, True),
    "xla": (["dropout", "normal"], [dataset], {"jit_compile": True}, True),
}


def results_of(cluster, name):
    keras.config.set_floatx("float64")
    branches, inputs, options, _ = CASES[name]

    def run(strategy, parts):
        keras.backend.clear_session()
        keras.utils.set_random_seed(3)
        with oracle.scope_of(strategy):
            model = programs.model_of(branches, **options)
        with contextlib.nullcontext() if strategy else in_written_order():
            for arguments in inputs:
                model.fit(**arguments(parts), epochs=2, shuffle=False, verbose=0)
        x, y = programs.examples(6)
        later = [model.evaluate(x, y, 2, verbose=0), model.predict(x, 2, verbose=0)]
        return np.concatenate(list(map(np.ravel, [*model.get_weights(), *later])))

    with mock.patch.object(HalfPush, "send", autospec=True, side_effect=HalfPush.send) as second_halves:
        return run(None, 1), run(models.strategy(cluster, "synchronous"), 2), second_halves.called


@pytest.mark.parametrize("name", short(["uneven"], CASES))
def test_rounds_equal_one_device(chief, name):
    expected, actual, has_exchanged = chief(results_of, name=name)
    np.testing.assert_allclose(actual, expected, rtol=0, atol=oracle.TOLERANCE)
    assert has_exchanged == CASES[name][-1]
