"""Runs on the chief: elastic training in which worker 0 answers late."""

import time
from unittest import mock

import keras

import tfdist_ext
from tests.processes.in_process_cluster import models
from tests.processes.parameter_server import counting
from tfdist_ext import events
from tfdist_ext.parameter_server.engine.push_job import PushJob

NUM_ROWS = 48


def evict_worker_0(cluster, policy):
    """Trains until the epoch after an eviction; returns the events, and who computed how often in that epoch."""
    evictions, workers_by_epoch, compute = [], [], PushJob._compute

    def delayed(job, worker, *arguments):
        workers_by_epoch[-1].append(worker.index)
        if worker.index == 0:
            time.sleep(0.5)
        return compute(job, worker, *arguments)

    class StopAfterEviction(keras.callbacks.Callback):
        def on_epoch_begin(self, epoch, logs=None):
            self.is_last = bool(evictions)
            workers_by_epoch.append([])

        def on_epoch_end(self, epoch, logs=None):
            self.model.stop_training = self.is_last

    models.in_single_precision()
    rule = tfdist_ext.EvictStragglers(slowdown=3, window_seconds=2)
    strategy = models.strategy(
        cluster, policy, elastic=tfdist_ext.Elastic(min_workers=3, max_workers=3, evict=rule)
    )
    model = counting.counting_model(strategy, NUM_ROWS)
    listener = events.subscribe(
        lambda name, fields: name == "worker_evicted" and evictions.append(dict(fields))
    )
    try:
        with mock.patch.object(PushJob, "_compute", delayed):
            model.fit(
                counting.rows(NUM_ROWS), epochs=20, shuffle=False, verbose=0, callbacks=[StopAfterEviction()]
            )
    finally:
        events.unsubscribe(listener)
    return {
        "evictions": [[one["task"], one["replacement"]] for one in evictions],
        "last_workers": sorted(set(workers_by_epoch[-1])),
        "epochs": len(workers_by_epoch),
        "counts": counting.counts(model),
        "predicted": len(model.predict(counting.rows(NUM_ROWS), verbose=0)),
    }
