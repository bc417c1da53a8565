"""Measures how much communication is hidden behind backpropagation, on a rate-limited link. Requires root.

Two lab hosts train the MLP. The link is limited so that an all-reduce takes as long as the backward pass. The
default buckets are compared with a single bucket, which cannot overlap, and with an unlimited link.
"""

from __future__ import annotations

import argparse
import contextlib
import statistics
import time
from collections.abc import Sequence

from benchmarks.scaling.tasks import Task, command, run_round
from tfdist_ext.testing import lab as lab_lib

_PACK_BYTES = {"default buckets": 0, "one bucket": 2**30}
_STEPS = 12


def _backward_seconds() -> float:
    """Returns the CPU time of the MLP's gradients, less that of its forward pass."""
    import tensorflow as tf

    from benchmarks.scaling import keras_task
    from benchmarks.scaling.workloads import WORKLOADS

    tf.config.threading.set_intra_op_parallelism_threads(1)
    tf.config.threading.set_inter_op_parallelism_threads(1)
    model, data = keras_task.JOBS["mlp"](WORKLOADS["mlp"].batch_size, "")
    x, _ = next(iter(data))

    def gradients(x: tf.Tensor) -> list[tf.Tensor]:
        with tf.GradientTape() as tape:
            loss = tf.reduce_sum(model(x) ** 2)
        return tape.gradient(loss, model.trainable_variables)

    def seconds(function: tf.types.experimental.PolymorphicFunction) -> float:
        times = []
        for _ in range(_STEPS):
            start = time.process_time()
            function(x)
            times.append(time.process_time() - start)
        return statistics.median(times)

    return seconds(tf.function(gradients)) - seconds(tf.function(lambda x: model(x)))


def main(arguments: Sequence[str] | None = None) -> None:
    """Runs the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=3)
    options = parser.parse_args(arguments)
    if reason := lab_lib.why_not():
        raise SystemExit(reason)
    backward = _backward_seconds()
    with lab_lib.Lab(2) as lab, contextlib.ExitStack() as stack:
        runs: dict[str, list[Task]] = {}
        for port, (name, size) in enumerate(_PACK_BYTES.items(), start=2222):
            cluster = {"worker": [f"{host.address}:{port}" for host in lab.hosts]}
            runs[name] = [
                Task(
                    stack,
                    host.command(command([index], "mlp", "lab", "", str(size))),
                    {"cluster": cluster, "task": {"type": "worker", "index": index}},
                )
                for index, host in enumerate(lab.hosts)
            ]
            for task in runs[name]:
                task.result()
        megabits = run_round(runs["one bucket"], 1)["bytes"] * 8e-6 / backward
        times: dict[tuple[str, str], list[float]] = {}
        for _ in range(options.rounds):
            for link, rate in (("unlimited", 1e6), ("limited", megabits)):
                for host in lab.hosts:
                    host.limit(rate)
                for name, tasks in runs.items():
                    times.setdefault((link, name), []).append(run_round(tasks, _STEPS)["seconds"])
    step = {key: statistics.median(values) for key, values in times.items()}
    print(f"Backward pass and transfer: {backward * 1e3:.0f} ms each, at {megabits:,.0f} Mbit/s")
    for (link, name), seconds in step.items():
        print(f"{link} link, {name}: {seconds * 1e3:.0f} ms per step")
    overlapped, serial = (step["limited", name] - step["unlimited", name] for name in _PACK_BYTES)
    print(f"Hidden share of the delay that the limit adds: {1 - overlapped / serial:.0%}")
    saved = step["limited", "one bucket"] - step["limited", "default buckets"]
    print(f"Time saved, as a share of the transfer: {saved / backward:.0%}")


if __name__ == "__main__":
    main()
