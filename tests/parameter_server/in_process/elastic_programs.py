"""Runs on the chief: elastic training in which worker 0 reports slow pushes."""

from unittest import mock

import keras

import tfdist_ext
from tests.collectives.elastic.test_eviction import pushes
from tests.parameter_server.in_process import models
from tests.parameter_server.jobs import counting
from tfdist_ext import events
from tfdist_ext._src.parameter_server.engine.evictor import Evictor
from tfdist_ext._src.parameter_server.engine.push_job import PushJob

NUM_ROWS = 48
# Training stops after the eviction.
MAX_EPOCHS = 1000


def worker_0_seems_slow():
    """Replaces the times that workers report with fixed ones, in which worker 0 takes ten times as long."""
    reported = set()

    def replace(evictor, record):
        if record["kind"] == "pushes" and record["task"] not in reported:
            reported.add(record["task"])
            with evictor._lock:
                evictor._records[record["task"]].extend(
                    pushes(record["task"], 1.0 if record["task"] == "worker:0" else 0.1, end=10.0)
                )

    return mock.patch.object(Evictor, "receive", replace)


def evict_worker_0(cluster, policy):
    """Trains until the epoch after an eviction; returns the events, and who computed how often in that epoch."""
    evictions, workers_by_epoch, compute = [], [], PushJob._compute

    def recorded(job, worker, *arguments):
        workers_by_epoch[-1].append(worker.index)
        return compute(job, worker, *arguments)

    class StopAfterEviction(keras.callbacks.Callback):
        def on_epoch_begin(self, epoch, logs=None):
            self.is_last = bool(evictions)
            workers_by_epoch.append([])

        def on_epoch_end(self, epoch, logs=None):
            self.model.stop_training = self.is_last

    models.in_single_precision()
    rule = tfdist_ext.EvictStragglers(slowdown=3, window_seconds=5)
    strategy = models.strategy(
        cluster, policy, elastic=tfdist_ext.Elastic(min_workers=3, max_workers=3, evict=rule)
    )
    model = counting.counting_model(strategy, NUM_ROWS)
    listener = events.subscribe(
        lambda name, fields: name == "worker_evicted" and evictions.append(dict(fields))
    )
    try:
        with mock.patch.object(PushJob, "_compute", recorded), worker_0_seems_slow():
            model.fit(
                counting.rows(NUM_ROWS),
                epochs=MAX_EPOCHS,
                shuffle=False,
                verbose=0,
                callbacks=[StopAfterEviction()],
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
