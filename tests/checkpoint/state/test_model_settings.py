"""The settings of custom layers."""

import keras
import numpy as np
import pytest
import tensorflow as tf

from tfdist_ext._src.checkpoint.state import model_settings

pytestmark = pytest.mark.quick


def describe(factor=1, table=None, note=""):
    config = {"factor": factor, "unused": note}

    class Scale(keras.Layer):
        def __init__(self, table):
            super().__init__()
            self.table = table

        @tf.function
        def call(self, x):
            return x * config["factor"]

        def get_config(self):
            return {"length": len(note)}

    return model_settings.of_model(keras.Sequential([Scale(table)]))


def test_only_what_training_uses_is_compared():
    assert not describe(note="repaired").changes_since(describe())
    assert describe(2).changes_since(describe()) == ["config.factor in scale.call (from 1 to 2)"]
    assert len(describe(table=np.ones(10**6)).changes_since(describe(table=np.zeros(10**6)))) == 1


@pytest.mark.parametrize("expression", ["x[:{}]", "x[:, :{}]", "(lambda y: y[{}:])(x)", "x * {}"])
def test_a_changed_number_in_the_code_is_noticed(expression):
    def settings(number):
        function = eval(f"lambda x: {expression.format(number)}", {"__name__": __name__})
        return model_settings.of_model(keras.Sequential([keras.layers.Activation(function, name="act")]))

    assert not settings(3).changes_since(settings(3))
    (change,) = settings(4).changes_since(settings(3))
    assert change.endswith("act.activation")


def test_a_value_that_cannot_be_described_counts_as_changed(monkeypatch):
    saved = describe(table=np.zeros(2, np.longdouble))
    monkeypatch.setattr(model_settings, "_OF_THIS_PROCESS", "#another")
    assert describe(table=np.zeros(2, np.longdouble)).changes_since(saved) == ["possibly scale.table"]
    assert describe().changes_since(saved) == saved.changes_since(describe()) == ["possibly scale.table"]
