"""Runs on the chief: observes which functions run on ps:0 at the same time."""

import threading
import time
from unittest import mock

import keras
from tensorflow.python.eager import context

from tests.parameter_server.in_process import models
from tfdist_ext._src.parameter_server.engine.first_calls import ON_FIRST_PS
from tfdist_ext._src.parameter_server.program.layout import FIRST_PS


class _Observer:
    """Records overlaps with first calls, which it identifies as TensorFlow's kernel cache does."""

    def __init__(self):
        self.known, self.overlaps, self.first = set(), [], []
        self._running, self._lock = [], threading.Lock()

    def around(self, original):
        def call_function(ctx, name, tensor_inputs, num_outputs):
            if ctx.device_name != FIRST_PS:
                return original(ctx, name, tensor_inputs, num_outputs)
            key = name, *(tensor.device for tensor in tensor_inputs)
            kind = (name.decode() if isinstance(name, bytes) else name).split("_")[3]
            with self._lock:
                is_first = key not in self.known
                self.overlaps += [[kind, other] for other, first in self._running if first or is_first]
                self._running.append((kind, is_first))
                self.first += [kind] * is_first
            try:
                time.sleep(0.05 if is_first else 0.005)
                return original(ctx, name, tensor_inputs, num_outputs)
            finally:
                with self._lock:
                    self.known.add(key)
                    self._running.remove((kind, is_first))

        return call_function


def overlaps(cluster, policy):
    """Trains on 24 rows, with an evaluation and an update of the cluster in the middle."""
    models.in_single_precision()
    strategy, observer = models.strategy(cluster, policy), _Observer()
    with strategy.scope():
        model = models.row_counter(24)
    data = models.numbered_rows(24, 1)

    def evaluate(batch, logs):
        if batch == 1:
            model.evaluate(data.take(2), verbose=0)

    with (
        mock.patch.object(ON_FIRST_PS, "_longest_seconds", 600),
        mock.patch.object(context.Context, "call_function", observer.around(context.Context.call_function)),
    ):
        model.fit(data, verbose=0, callbacks=[keras.callbacks.LambdaCallback(on_train_batch_end=evaluate)])
        strategy.worker_threads._update(None)
        observer.known.clear()
        model.fit(data, verbose=0)
    counts = model.get_weights()[0].ravel().tolist()
    return {"overlaps": observer.overlaps, "first": observer.first, "counts": counts}
