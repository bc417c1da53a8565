"""The analysis alone, without the step check, gives the result of one device for every way to differentiate."""

import runpy

import keras
import numpy as np
import pytest

from tests.conformance.fuzz import derivatives
from tests.synchronous.mirrored import oracle
from tests.synchronous.mirrored.test_custom_steps import warnings

pytestmark = pytest.mark.usefixtures("float64")
SERIAL = {
    "jacobian behind a mean",
    "jacobian of inputs",
    "vectorized gradients",
    "forward gradient",
    "forward over backward",
    "graph gradients",
}


def train(strategy, name, folder):
    path = folder / "step.py"
    path.write_text(f"import keras\nimport tensorflow as tf\n{derivatives.STEPS[name]}")
    kind = runpy.run_path(str(path))["OwnModel"]

    def make():
        inputs = keras.Input((4,))
        outputs = keras.layers.Dense(2, "sigmoid", bias_initializer="ones")(
            keras.layers.Dense(3, "tanh")(inputs)
        )
        model = kind(inputs, outputs)
        model.compile(keras.optimizers.SGD(0.1))
        return model

    generator = np.random.default_rng(0)
    data = oracle.batched((generator.normal(size=(11, 4)), generator.random((11, 2))), 5)
    return oracle.train(strategy, make, data, epochs=1, evaluates=False)


@pytest.mark.full
@pytest.mark.parametrize("name", derivatives.STEPS)
def test_equals_one_device(name, tmp_path, monkeypatch, caplog):
    monkeypatch.setenv("TFDIST_EXT_STEP_CHECK", "0")
    oracle.assert_same_run(train(oracle.mirrored(2), name, tmp_path), train(None, name, tmp_path))
    assert bool(warnings(caplog)) == (name in SERIAL)


def test_gradients_clipped_per_example_pass_the_check_quietly(tmp_path, caplog):
    name = "jacobian per example, clipped"
    actual = train(oracle.mirrored(2), name, tmp_path)
    assert not [record.message for record in caplog.records if record.levelname == "WARNING"]
    oracle.assert_same_run(actual, train(None, name, tmp_path))
