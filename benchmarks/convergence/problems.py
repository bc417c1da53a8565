"""The models, data and optimizers of the benchmark."""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Callable
from typing import Any

import keras
import tensorflow as tf

import tfdist_ext
from examples.click_ranking import train
from examples.click_ranking.clicks import Clicks


@dataclasses.dataclass(frozen=True)
class Problem:
    """A model with its endless training batches by seed, its validation batch, and Adagrad's first accumulator."""

    model_fn: Callable[[], keras.Model]
    dataset: Callable[[int], tf.data.Dataset]
    validation: tuple[Any, Any]
    num_batches: int
    accumulator: float

    def optimizer(self, name: str, rate: Any, num_workers: int | None) -> keras.Optimizer:
        """Returns Keras' optimizer, or its counterpart that compensates for `num_workers`."""
        if name == "Adagrad":
            return keras.optimizers.Adagrad(rate, self.accumulator)
        if num_workers is None:
            return keras.optimizers.SGD(rate, momentum=0.9) if name == "SGD" else keras.optimizers.Adam(rate)
        return getattr(tfdist_ext.optimizers, f"Compensated{name}")(rate, num_workers=num_workers)


def digits() -> Problem:
    """Returns a network with one hidden layer for the handwritten digits."""

    def model_fn() -> keras.Model:
        layers = keras.layers
        model = keras.Sequential(
            [keras.Input((8, 8, 1)), layers.Flatten(), layers.Dense(64, "relu"), layers.Dense(10)]
        )
        model.compile(loss=keras.losses.SparseCategoricalCrossentropy(from_logits=True))
        return model

    def dataset(seed: int) -> tf.data.Dataset:
        return (
            tfdist_ext.data.load_digits("train", batch_size=16, shuffle_seed=seed).repeat().rebatch(16, True)
        )

    return Problem(
        model_fn, dataset, next(iter(tfdist_ext.data.load_digits("test", batch_size=360))), 1600, 0.1
    )


def clicks() -> Problem:
    """Returns the model of `examples/click_ranking`, with a smaller vocabulary."""
    log = Clicks(num_users=2000, num_items=500)
    validation = next(iter(log.test(train.NUM_TEST_ROWS, train.NUM_TEST_ROWS)))
    model_fn = functools.partial(train.make_model, log.num_users, log.num_items)
    return Problem(model_fn, lambda seed: log.train(1 << 30, 64), validation, 800, 1e-4)


PROBLEMS = {"digits": digits, "clicks": clicks}
