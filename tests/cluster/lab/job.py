"""A job that counts how often each row was applied, and says in the middle of what it is.

It is one script for all tasks and for both kinds of cluster, and goes on from its last checkpoint.
"""

import sys
import time

import keras

import tfdist_ext
from tests.parameter_server.jobs.counting import counting_model, rows, say
from tfdist_ext import events
from tfdist_ext.checkpoint import EverySteps, TrainingCheckpointManager, TrainingState

NUM_ROWS, EPOCHS = 200, 2
PHASES = ("start", "step", "evaluation", "checkpoint")


class Says(keras.callbacks.Callback):
    """Says what the job is doing, once each."""

    def __init__(self):
        super().__init__()
        self._left = list(PHASES)

    def state_dict(self):
        return {}

    def load_state_dict(self, state):
        pass

    def now(self, phase):
        if phase in self._left:
            self._left.remove(phase)
            say("at", phase)
            # Time for what comes.
            time.sleep(0.3)

    def on_train_batch_end(self, batch, logs=None):
        if batch >= 10:
            self.now("step")

    def on_test_batch_end(self, batch, logs=None):
        if batch >= 10:
            self.now("evaluation")


def main(directory):
    """Trains to the end; says how often each row was applied."""
    says = Says()
    says.now("start")
    strategy = tfdist_ext.strategy_from_environment(update_policy=tfdist_ext.BoundedStaleness(0))
    model = counting_model(strategy, NUM_ROWS)
    state = TrainingState(model, rows(NUM_ROWS, 0.005))
    checkpoints = TrainingCheckpointManager(state, directory, save=EverySteps(30))
    events.subscribe(lambda name, fields: says.now("checkpoint") if name == "checkpoint_begun" else None)
    model.fit(
        state.dataset, epochs=EPOCHS, shuffle=False, verbose=0, validation_data=rows(60, 0.005).map(_padded),
        callbacks=[checkpoints.keras_callback(), says],
    )  # fmt: skip
    counts = sorted({-float(count) for count in model.get_weights()[0].ravel()})
    say("each row was applied", *counts, "times")


def _padded(inputs, labels):
    import tensorflow as tf

    return tf.pad(inputs, [[0, 0], [0, NUM_ROWS - 60]]), labels


if __name__ == "__main__":
    main(sys.argv[1])
