"""Measures clusters of many workers, whose computation is a sleep, with one and with many steps per execution.

The chief and the server are processes of their own, so that their CPU time can be measured. All workers share one.
"""

from __future__ import annotations

import argparse
import json
import math
import os
import pathlib
import statistics
import subprocess
import sys
import threading
import time
from collections.abc import Iterator, Sequence
from typing import Any

import keras
import numpy as np
import tensorflow as tf

import tfdist_ext
from benchmarks.parameter_server_delays import sleeping
from benchmarks.parameter_server_models import BATCH_SIZE, STEPS_PER_EXECUTION
from tfdist_ext import events
from tfdist_ext._src.cluster.host.ports import ReservedPorts
from tfdist_ext._src.cluster.servers import control
from tfdist_ext._src.cluster.servers.server import start_server
from tfdist_ext.cluster import Task

SLEEP_SECONDS = 0.2
_RESULT = "result "


def measure(case: str, num_workers: int, quick: bool) -> list[dict]:
    """Starts a cluster with one server, and returns the results of its chief.

    Raises:
        RuntimeError: The chief failed.
    """
    reserved = ReservedPorts(num_workers + 2)
    chief, ps, *workers = (f"127.0.0.1:{port}" for port in reserved.ports)
    reserved.release()

    def arguments(job: str) -> dict[str, Any]:
        config = {
            "cluster": {"chief": [chief], "ps": [ps], "worker": workers},
            "task": {"type": job, "index": 0},
        }
        command = [sys.executable, "-m", __spec__.name, case, *(["--quick"] if quick else [])]
        return {"args": command, "env": {**os.environ, "TF_CONFIG": json.dumps(config)}}

    servers = [subprocess.Popen(**arguments(job), stderr=subprocess.DEVNULL) for job in ("ps", "worker")]
    try:
        done = subprocess.run(**arguments("chief"), capture_output=True, text=True, timeout=900)
    finally:
        for server in servers:
            server.kill()
            server.wait()
    if done.returncode:
        raise RuntimeError(f"The chief ended with exit code {done.returncode}:\n{done.stderr[-3000:]}")
    lines = [line.removeprefix(_RESULT) for line in done.stdout.splitlines() if line.startswith(_RESULT)]
    return [{**json.loads(line), "workers": num_workers, "ps": 1} for line in lines]


def plot(results: Sequence[dict], path: str) -> None:
    """Plots the throughput of the case "size" against the number of workers."""
    from matplotlib.figure import Figure

    figure = Figure(figsize=(6, 4), layout="constrained")
    axes = figure.subplots()
    sizes = sorted({result["workers"] for result in results})
    axes.plot(sizes, [size / SLEEP_SECONDS for size in sizes], ":", color="gray", label="ideal")
    for steps in (1, STEPS_PER_EXECUTION):
        rates = [result["updates_per_second"] for result in results if result["steps_per_execution"] == steps]
        axes.plot(sizes, rates, "o-", label=f"steps_per_execution={steps}")
    axes.set(
        xlabel=f"workers, {SLEEP_SECONDS * 1e3:.0f} ms per batch", ylabel="updates per second", xticks=sizes
    )
    axes.legend()
    figure.savefig(path, dpi=90)


class _Sleep(keras.layers.Layer):
    @tfdist_ext.batch.per_example
    def call(self, x: tf.Tensor, microseconds: tf.Tensor) -> tf.Tensor:
        return sleeping(x, None, microseconds)[0]

    def compute_output_shape(self, x_shape: tuple, microseconds_shape: tuple) -> tuple:
        return x_shape


def _model(steps_per_execution: int) -> keras.Model:
    keras.utils.set_random_seed(1)
    x, microseconds = keras.Input((32,)), keras.Input((), dtype="int64")
    hidden = keras.layers.Dense(64, "relu")(_Sleep()(x, microseconds))
    model = keras.Model((x, microseconds), keras.layers.Dense(1)(hidden))
    model.compile(
        keras.optimizers.Adagrad(0.05), "mse", steps_per_execution=steps_per_execution, jit_compile=False
    )
    return model


def _examples(seed: int, count: int, seconds: float) -> tuple:
    x = np.random.default_rng(seed).normal(size=(count, 32)).astype("float32")
    y = np.abs(x @ np.random.default_rng(0).normal(size=(32, 4)) / 6).sum(1, keepdims=True).astype("float32")
    return (x, np.full(count, round(seconds * 1e6))), y


def _data(strategy: tfdist_ext.ParameterServerStrategy, delays: Sequence[float], num_batches: int) -> Any:
    def dataset(context: tf.distribute.InputContext) -> tf.data.Dataset:
        index = context.input_pipeline_id
        examples = _examples(1 + index, num_batches * BATCH_SIZE, delays[index])
        return tf.data.Dataset.from_tensor_slices(examples).batch(BATCH_SIZE).repeat()

    return strategy.distribute_datasets_from_function(dataset)


class _Samples(keras.callbacks.Callback):
    """Calls a function every `STEPS_PER_EXECUTION` updates, and keeps its results with the time."""

    def __init__(self, sample: Any):
        super().__init__()
        self._sample = sample
        self.times: list[float] = []
        self.values: list[Any] = []

    def on_train_batch_end(self, batch: int, logs: Any = None) -> None:
        if (batch + 1) % STEPS_PER_EXECUTION == 0:
            self.times.append(time.perf_counter())
            self.values.append(self._sample())


def _cpu_seconds(pid: int) -> float:
    fields = pathlib.Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def _throughput(quick: bool) -> Iterator[dict]:
    strategy = tfdist_ext.ParameterServerStrategy(update_policy=tfdist_ext.Asynchronous())
    server, count = control.ping(Task("ps", 0))["pid"], strategy.num_workers
    delay = SLEEP_SECONDS / (20 if quick else 1)
    # The first three batches of each worker are not measured.
    skipped, measured = (math.ceil(count * n / STEPS_PER_EXECUTION) for n in (3, 1 if quick else 30))
    for steps in (STEPS_PER_EXECUTION, 1):
        with strategy.scope():
            model = _model(steps)
        samples, timed = _Samples(lambda: (time.process_time(), _cpu_seconds(server))), []
        listener = events.subscribe(
            lambda name, fields, to=timed: name == "updates_timed" and to.append(fields)
        )
        started = time.perf_counter()
        total = (skipped + measured) * STEPS_PER_EXECUTION
        model.fit(_data(strategy, [delay] * count, 4), steps_per_epoch=total, verbose=0, callbacks=[samples])
        events.unsubscribe(listener)
        serial_ms = statistics.median(1e3 * one["server_seconds"] / one["updates"] for one in timed)
        updates = measured * STEPS_PER_EXECUTION
        chief_ms, server_ms = np.subtract(samples.values[-1], samples.values[skipped - 1]) / updates * 1e3
        yield {
            "case": f"size, {steps} per execution",
            "steps_per_execution": steps,
            "updates_per_second": updates / (samples.times[-1] - samples.times[skipped - 1]),
            "chief_cpu_ms": chief_ms,
            "server_cpu_ms": server_ms,
            **({"server_serial_ms": serial_ms} if steps > 1 else {}),
            "warm_up_seconds": samples.times[skipped - 1] - started,
            "chief_threads": threading.active_count(),
        }


def _quality(quick: bool) -> Iterator[dict]:
    """Yields the time to a target loss with one worker that is ten times slower, from the first 25 updates on."""
    count = tfdist_ext.ParameterServerStrategy().num_workers
    delays = np.array([1] * (count - 1) + [10]) * (0.002 if quick else 0.02)
    copy, (inputs, y) = _model(1), _examples(0, 2048, 0)

    def loss_of(weights: list[np.ndarray]) -> float:
        copy.set_weights(weights)
        return float(np.mean(np.square(copy(inputs) - y)))

    for policy in (tfdist_ext.Asynchronous(), tfdist_ext.BoundedStaleness(16), tfdist_ext.Synchronous(1)):
        strategy, curves = tfdist_ext.ParameterServerStrategy(update_policy=policy), {}
        total = (3 if quick else 20) * STEPS_PER_EXECUTION
        for steps in (1, STEPS_PER_EXECUTION):
            with strategy.scope():
                model = _model(steps)
            samples = _Samples(model.get_weights)
            model.fit(_data(strategy, delays, 200), steps_per_epoch=total, verbose=0, callbacks=[samples])
            curves[steps] = np.subtract(samples.times, samples.times[0]), list(map(loss_of, samples.values))
        # A loss that both runs reach, late in training.
        target = max(statistics.median(losses[len(losses) // 2 :]) for _, losses in curves.values())
        single, many = (
            next(t for t, loss in zip(*c, strict=True) if loss <= target) for c in curves.values()
        )
        yield {
            "case": f"quality {type(policy).__name__}",
            "updates_per_second": (total - STEPS_PER_EXECUTION) / curves[STEPS_PER_EXECUTION][0][-1],
            "target_loss": target,
            "seconds_to_target": many,
            "single_step_seconds_to_target": single,
            "time_to_single_steps": many / single if single else math.nan,
        }


def main() -> None:
    """Runs the task of TF_CONFIG; a worker serves as all workers."""
    parser = argparse.ArgumentParser()
    parser.add_argument("case", choices=("size", "quality"))
    parser.add_argument("--quick", action="store_true")
    arguments, config = parser.parse_args(), json.loads(os.environ["TF_CONFIG"])
    if config["task"]["type"] == "worker":
        cluster, count = tf.train.ClusterSpec(config["cluster"]), len(config["cluster"]["worker"])
        servers = [start_server(cluster, "worker", index, "grpc", 2 * count + 2) for index in range(count)]
        servers[0].join()
    plans: list[dict] = []
    events.subscribe(lambda name, fields: name == "updates_planned" and plans.append(dict(fields)))
    for result in {"size": _throughput, "quality": _quality}[arguments.case](arguments.quick):
        if reasons := [plan["reason"] for plan in plans if plan["reason"]]:
            raise RuntimeError(f"The chief dispatched the batches of an execution, because {reasons[0]}.")
        print(_RESULT + json.dumps(result), flush=True)


if __name__ == "__main__":
    main()
