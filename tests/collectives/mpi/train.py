"""Trains with checkpoints, and saves each worker's result. Usage: train.py FOLDER FAULT [network]."""

import os
import pathlib
import signal
import sys

import keras
import numpy as np

import tfdist_ext
from tests.checkpoint import jobs
from tests.checkpoint.workers.test_several_workers import counting_model, rows_once

folder, fault = pathlib.Path(sys.argv[1]), sys.argv[2]
if fault == "exception after importing mpi4py":
    from mpi4py import MPI  # noqa: F401
strategy = tfdist_ext.strategy_from_environment()
rank = strategy.extended.worker_index


class Fault(keras.callbacks.Callback):
    def on_train_batch_end(self, batch, logs=None):
        if rank == 1 and batch == 4 and not (folder / "failed").exists():
            (folder / "failed").touch()
            if fault.startswith("exception"):
                raise ZeroDivisionError("on one rank")
            if fault != "none":
                os.kill(os.getpid(), signal.Signals[fault])


keras.utils.set_random_seed(1)
if "network" in sys.argv[3:]:
    with strategy.scope():
        model, dataset = jobs.network(), jobs.data()
else:
    model, dataset = counting_model(strategy), rows_once()
checkpoints = jobs.manager(folder / "checkpoints", model, dataset)
seen = jobs.Seen()
jobs.fit(checkpoints, seen, Fault(), epochs=2)
np.savez(
    folder / f"result-{rank}.npz",
    weights=np.concatenate([np.ravel(one) for one in [*model.get_weights(), *model.optimizer.variables[2:]]]),
    num_steps=len(seen.batches),
    facts=[strategy.extended.backend, strategy.is_leader, str(tfdist_ext.cluster.resolve().task)],
)
