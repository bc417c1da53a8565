"""A model function that is also called for inspection gives the weights of one call, whichever generator it uses."""

import itertools
import random

import keras
import numpy as np
import pytest
import tensorflow as tf

from tfdist_ext.placement import place_model

pytestmark = pytest.mark.quick
X = np.ones((4, 2), "float32")


def draws():
    """Returns functions that each take a number from a new, seeded generator."""
    modern, legacy, python = np.random.default_rng(0), np.random.RandomState(0), random.Random(0)
    of_tensorflow, of_keras = tf.random.Generator.from_seed(0), keras.random.SeedGenerator(0)
    legacy.normal()  # It now holds the second number of a pair.
    return [
        modern.normal,
        lambda: modern.spawn(1)[0].normal(),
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


@pytest.mark.filterwarnings("error::RuntimeWarning", "error:.*got the seeds")
def test_place_model_advances_each_generator_once():
    plain, placed = draws(), draws()
    expected = create(plain).get_weights()
    np.testing.assert_equal(place_model(lambda: create(placed), (X, X), ["CPU:0"]).get_weights(), expected)
    assert [draw() for draw in placed] == [draw() for draw in plain]


SEEDED = {
    "set_random_seed": lambda seed: keras.utils.set_random_seed(seed) or keras.layers.Identity(),
    "Dropout layer 1": lambda seed: keras.layers.Dropout(0.5, seed=seed),
    "kernel_initializer": lambda seed: keras.layers.Dense(
        2, kernel_initializer=keras.initializers.HeNormal(seed)
    ),
}


@pytest.mark.parametrize("name", SEEDED)
@pytest.mark.filterwarnings("error:.*got the seeds")
def test_a_seed_warns_only_if_it_differs_between_the_calls(name):
    def place(seeds):
        def model_fn():
            model = keras.Sequential([keras.Input((2,)), SEEDED[name](next(seeds)), keras.layers.Dense(2)])
            model.compile("sgd", "mse")
            return model

        place_model(model_fn, (X, X), ["CPU:0"])

    place(itertools.repeat(7))
    with pytest.warns(UserWarning, match=f"{name}.* got the seeds 1 and 2"):
        place(itertools.count(1))
