"""One worker of `benchmarks.elastic`: `python -m benchmarks.elastic_task WORKLOAD FOLDER KILL_STEP`."""

from __future__ import annotations

import functools
import json
import os
import pathlib
import signal
import sys
import time
from typing import Any

import keras

import tfdist_ext
from benchmarks.scaling import keras_task
from benchmarks.scaling.workloads import WORKLOADS
from tfdist_ext._src.collectives.transport import links, packets
from tfdist_ext.checkpoint import EverySteps, TrainingCheckpointManager, TrainingState


def _count_messages(totals: dict[str, int]) -> None:
    """Counts what this process sends on any connection, including those of the membership protocol."""

    def counted(send: Any) -> Any:
        def counting_send(*args: Any, **kwargs: Any) -> Any:
            result = send(*args, **kwargs)
            totals["messages"] += result is not False  # A refused packet is sent again on a link.
            return result

        return counting_send

    for kind in (links.Link, links.BulkLink, packets.PacketLink):
        kind.send = counted(kind.send)


def main(name: str, folder: str, kill_step: str) -> None:
    """Trains until the benchmark ends the job. Worker 0 kills itself once, after a step."""
    totals = {"messages": 0}
    _count_messages(totals)
    keras.utils.set_random_seed(1)
    strategy = tfdist_ext.MultiWorkerMirroredStrategy()
    worker, killed = strategy.extended.worker_index, pathlib.Path(folder, "killed")
    job = keras_task.JOBS.get(name) or functools.partial(keras_task._ranking, WORKLOADS[name].features, "")
    with strategy.scope():
        model, data = job(WORKLOADS[name].batch_size * strategy.num_replicas_in_sync, folder)
    state = TrainingState(model, data.prefetch(2))
    # The save is committed long before the kill, and no other one disturbs the timed steps.
    manager = TrainingCheckpointManager(
        state, f"{folder}/checkpoints", save=EverySteps(10**9), asynchronous=False, stop_on_sigterm=False
    )
    log = open(f"{folder}/steps-{os.getpid()}.jsonl", "w", buffering=1)

    def step_ended(batch: int, logs: Any) -> None:
        step = int(model.optimizer.iterations.numpy())
        print(json.dumps({"worker": worker, "step": step, "at": time.time(), **totals}), file=log)
        if worker == 0 and step == int(kill_step) and not killed.exists():
            killed.write_text(str(time.time()))
            os.kill(os.getpid(), signal.SIGKILL)

    def save_once(batch: int, logs: Any) -> None:
        if batch == 2 and not killed.exists():
            manager.save()

    callback = keras.callbacks.LambdaCallback(on_train_batch_begin=save_once, on_train_batch_end=step_ended)
    model.fit(
        state.dataset,
        steps_per_epoch=10**6,
        verbose=0,
        shuffle=False,
        callbacks=[manager.keras_callback(), callback],
    )


if __name__ == "__main__":
    main(*sys.argv[1:])
