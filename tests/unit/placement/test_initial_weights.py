"""A model function that is also called for inspection gives the weights of one call, whichever generator it uses."""

import random

import keras
import numpy as np
import pytest
import tensorflow as tf

from tfdist_ext.placement import place_model

X = np.ones((4, 2), "float32")


def draws():
    """Returns functions that each take a number from a new, seeded generator."""
    modern, legacy, python = np.random.default_rng(0), np.random.RandomState(0), random.Random(0)
    of_tensorflow, of_keras = tf.random.Generator.from_seed(0), keras.random.SeedGenerator(0)
    legacy.normal()  # It now holds the second number of a pair.
    return [
        modern.normal,
        legacy.normal,
        python.random,
        lambda: float(of_tensorflow.normal([])),
        lambda: float(keras.random.normal([], seed=of_keras)),
    ]


def create(functions):
    layers = [keras.layers.Dense(2, kernel_initializer=keras.initializers.Constant(f())) for f in functions]
    model = keras.Sequential([keras.Input((2,)), *layers])
    model.compile("sgd", "mse")
    return model


@pytest.mark.filterwarnings("error::RuntimeWarning")
def test_place_model_advances_each_generator_once():
    plain, placed = draws(), draws()
    expected = create(plain).get_weights()
    np.testing.assert_equal(place_model(lambda: create(placed), (X, X), ["CPU:0"]).get_weights(), expected)
    assert [draw() for draw in placed] == [draw() for draw in plain]
