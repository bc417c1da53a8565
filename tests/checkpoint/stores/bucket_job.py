"""A small `fit` that saves at every step and keeps one checkpoint."""

import keras
import numpy as np
import tensorflow as tf

from tfdist_ext.checkpoint import EverySteps, LatestN, TrainingCheckpointManager, TrainingState

NUM_STEPS = 5


class Job:
    """Trains a weight that equals the number of steps taken."""

    def __init__(self, url):
        layer = keras.layers.Dense(1, use_bias=False, kernel_initializer="zeros")
        self._model = keras.Sequential([keras.Input((1,)), layer])
        self._model.compile(keras.optimizers.SGD(1.0), "mae", jit_compile=False)
        ones = np.ones((NUM_STEPS, 1), "float32")
        state = TrainingState(self._model, tf.data.Dataset.from_tensor_slices((ones, 100 * ones)).batch(1))
        self.manager = TrainingCheckpointManager(
            state, url, save=EverySteps(1), keep=LatestN(1), asynchronous=False, stop_on_sigterm=False
        )

    @property
    def weight(self):
        return self._model.get_weights()[0].item()

    def fit(self, actions):
        """Trains for an epoch, and calls `actions[n]` when `n` steps are complete and saved."""
        act = keras.callbacks.LambdaCallback(
            on_train_batch_begin=lambda batch, logs: actions.get(batch, lambda: None)()
        )
        callbacks = [self.manager.keras_callback(), act]
        self._model.fit(self.manager.state.dataset, callbacks=callbacks, shuffle=False, verbose=0)
