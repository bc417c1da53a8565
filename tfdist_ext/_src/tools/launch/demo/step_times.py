"""Times the steps of Keras `fit`."""

from __future__ import annotations

import time

import keras


class StepTimes(keras.callbacks.Callback):
    """Measures the time from the end of each step to the end of the next one in its epoch.

    Attributes:
        seconds: The step times.
        total_seconds: Time from the end of the first step, which is traced, to the end of the last.
    """

    def __init__(self):
        super().__init__()
        self.seconds: list[float] = []
        self.total_seconds = 0.0
        self._first: float | None = None
        self._last: float | None = None

    def on_epoch_begin(self, epoch, logs=None):
        """Starts anew: between epochs Keras does other things."""
        del epoch, logs
        self._last = None

    def on_train_batch_end(self, batch, logs=None):
        """Takes the time of one step."""
        del batch, logs
        now = time.perf_counter()
        if self._last is not None:
            self.seconds.append(now - self._last)
        if self._first is None:
            self._first = now
        self.total_seconds = now - self._first
        self._last = now
