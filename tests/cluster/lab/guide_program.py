"""The `train.py` of the Slurm and MPI guides. The leader prints how far its weights are from those of one device.

Usage: train.py [FAULT]. A fault occurs once, and turns on checkpoints: "exit" and "kill" end the last worker in the
fifth step, and "wait" makes the steps from then on longer than Open MPI's wait after SIGTERM.
"""

import os
import pathlib
import signal
import socket
import sys
import time

import keras
import numpy as np
import tensorflow as tf

import tfdist_ext
from tfdist_ext.checkpoint import EverySteps, TrainingCheckpointManager, TrainingState

fault = "".join(sys.argv[1:])
is_first_attempt = not os.path.exists("interrupted")
keras.config.set_floatx("float64")
keras.config.set_dtype_policy("float64")
strategy, cluster = tfdist_ext.strategy_from_environment(), tfdist_ext.cluster.resolve()
features = np.random.default_rng(0).normal(size=(509, 8))
# With a linear model and distant targets, the gradients are constant, so that the order of updates does not matter.
is_linear = cluster.has_parameter_servers
targets = np.sin(features).sum(1, keepdims=True) + 1e3 * is_linear
data = tf.data.Dataset.from_tensor_slices((features, targets)).batch(8)


def say(text):
    os.write(1, f"{text}\n".encode())


def build():
    keras.utils.set_random_seed(0)
    hidden = [] if is_linear else [keras.layers.Dense(128, "tanh") for _ in range(2)]
    model = keras.Sequential([keras.Input((8,)), *hidden, keras.layers.Dense(1)])
    model.compile(keras.optimizers.SGD(1 / 128), "mae" if is_linear else "mse")
    return model


class Fault(keras.callbacks.Callback):
    def on_train_begin(self, logs=None):
        backend = "servers" if is_linear else strategy.extended.backend
        say(
            f"{cluster.task} on {socket.gethostname()} uses {backend} from step {int(self.model.optimizer.iterations)}"
        )

    def on_train_batch_end(self, batch, logs=None):
        if fault and is_first_attempt and batch >= 4 and cluster.rank == cluster.world_size - 1:
            pathlib.Path("interrupted").touch()
            if fault == "exit":
                sys.exit(3)
            time.sleep(3) if fault == "wait" else os.kill(os.getpid(), signal.SIGKILL)


with strategy.scope():
    model = build()
dataset, callbacks = data, [Fault()]
if fault:
    state = TrainingState(model, data)
    manager = TrainingCheckpointManager(state, "checkpoints", save=EverySteps(1000 if fault == "wait" else 2))
    dataset, callbacks = state.dataset, [manager.keras_callback(), *callbacks]
model.fit(dataset, shuffle=False, verbose=0, callbacks=callbacks)
weights = model.get_weights()
if cluster.is_chief:
    plain = build()
    plain.fit(data, shuffle=False, verbose=0)
    gap = max(abs(ours - theirs).max() for ours, theirs in zip(weights, plain.get_weights(), strict=True))
    say(f"distance from one device: {gap}")
