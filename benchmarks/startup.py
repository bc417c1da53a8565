"""Measures time and added peak memory up to the end of the first training step, relative to plain Keras.

    python -m benchmarks.startup [--models NAME ...] [--json PATH]

Each measurement uses fresh processes. It starts after TensorFlow, Keras and the model's libraries are imported, and
covers importing this package, creating the strategy and the model, and `fit` until the first loss is available.
Every worker gets as many examples as plain Keras. The default models need keras-rs and keras-hub.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import resource
import socket
import subprocess
import sys
import time
from typing import Any

from tests.conformance.models import catalog
from tests.conformance.models.inputs import BATCH_SIZE, Inputs

MODELS = ("gpt2", "bert_classifier", "hard_negatives", "ddim")
# "servers" runs the chief, two workers and a parameter server in one process.
NUM_PROCESSES = {"keras": 1, "workers": 2, "servers": 1}
_TIMEOUT_SECONDS = 600


def _usage() -> dict[str, float]:
    peak_bytes = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024
    return {"cpu_seconds": time.process_time(), "wall_seconds": time.monotonic(), "peak_bytes": peak_bytes}


def _strategy(layout: str) -> Any:
    import tfdist_ext

    if layout == "workers":
        return tfdist_ext.MultiWorkerMirroredStrategy()
    return tfdist_ext.ParameterServerStrategy(
        tfdist_ext.cluster.in_process(2, 1), update_policy=tfdist_ext.Synchronous()
    )


def _first_step(name: str, layout: str) -> dict[str, float]:
    import keras
    import tensorflow as tf

    program, after = catalog.load(name), {}

    class Stopwatch(keras.callbacks.Callback):
        def on_train_batch_end(self, batch: int, logs: Any = None) -> None:
            list(map(float, logs.values()))  # Waits for the step.
            after.update(_usage())

    before = _usage()
    with contextlib.nullcontext() if layout == "keras" else _strategy(layout).scope():
        model, data = program(Inputs())
    batches = tf.data.Dataset.from_tensor_slices(data).batch(BATCH_SIZE * NUM_PROCESSES[layout])
    model.fit(batches, steps_per_epoch=1, callbacks=[Stopwatch()], shuffle=False, verbose=0)
    return {key: after[key] - before[key] for key in before}


def measure(name: str, layout: str) -> dict[str, float]:
    """Returns the costs of one model in one layout; with several processes, the largest of each."""
    with contextlib.ExitStack() as stack:
        sockets = [
            stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(NUM_PROCESSES[layout])
        ]
        addresses = [f"127.0.0.1:{one.getsockname()[1]}" for one in sockets]
    command = [sys.executable, "-m", "benchmarks.startup", "--task", name, layout]
    processes, costs = [], []
    with contextlib.ExitStack() as stack:
        for index in range(len(addresses)):
            environment = {key: value for key, value in os.environ.items() if key != "TF_CONFIG"}
            if layout == "workers":
                environment["TF_CONFIG"] = json.dumps(
                    {"cluster": {"worker": addresses}, "task": {"type": "worker", "index": index}}
                )
            processes.append(
                stack.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE, env=environment))
            )
            stack.callback(processes[-1].kill)
        for process in processes:
            output, _ = process.communicate(timeout=_TIMEOUT_SECONDS)
            if process.returncode:
                raise subprocess.CalledProcessError(process.returncode, command)
            costs.append(json.loads(output.splitlines()[-1]))
    return {key: max(cost[key] for cost in costs) for key in costs[0]}


def main() -> None:
    """Prints a Markdown table of the costs and their ratios."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--models", nargs="+", choices=catalog.PROGRAMS, default=MODELS)
    parser.add_argument("--json", help="file to write the results to")
    parser.add_argument("--task", nargs=2, help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    if arguments.task:
        print(json.dumps(_first_step(*arguments.task)))
        return
    results = []
    print("| model | layout | CPU time | wall time | added peak memory |\n|---|---|---|---|---|")
    for name in arguments.models:
        costs = {layout: measure(name, layout) for layout in NUM_PROCESSES}
        for layout, cost in costs.items():
            ratios = {key: value / costs["keras"][key] for key, value in cost.items()}
            results.append({"model": name, "layout": layout, **cost, "ratios": ratios})
            cells = [f"{ratio:.1f}x" for ratio in ratios.values()]
            if layout == "keras":
                cells = [
                    f"{cost['cpu_seconds']:.1f} s",
                    f"{cost['wall_seconds']:.1f} s",
                    f"{cost['peak_bytes'] / 1e6:.0f} MB",
                ]
            print(f"| `{name}` | {layout} | {' | '.join(cells)} |", flush=True)
    if arguments.json:
        from benchmarks import machine

        machine.write_results(arguments.json, results)


if __name__ == "__main__":
    main()
