"""Times the planning of `place_model` for ResNet-50, and compares its plan with an even split by layers.

python -m benchmarks.place_model --json results.json

Each of two devices, GPUs or else logical CPUs, may hold 70% of what the model needs on one. Steps are compared with
those of the same model without placement. On GPUs, the peak memory is measured too.
"""

from __future__ import annotations

import argparse
import statistics
import sys
import time
from collections.abc import Callable, Sequence
from typing import Any

import keras
import numpy as np
import tensorflow as tf

from benchmarks.machine import write_results
from tfdist_ext import placement
from tfdist_ext._src.placement.layers import dry_run, planning
from tfdist_ext._src.placement.layers.units import Units
from tfdist_ext._src.placement.report.explanation import local_machine

_SHARE = 0.7


def _timed(function: Callable[[], Any]) -> tuple[float, Any]:
    started = time.perf_counter()
    result = function()
    return time.perf_counter() - started, result


def measure(
    model_fn: Callable[[], keras.Model], batch: tuple[np.ndarray, ...], devices: list[str]
) -> dict[str, Any]:
    """Returns seconds and bytes. `place_model` is timed as a whole, including the creation of the weights."""
    machine = local_machine()
    units = Units(dry_run.dry_run(model_fn, tuple(map(tf.constant, batch))), machine.devices)
    alone = planning.plan_layers(units.graph, units.by_name, machine, devices[:1], "CPU:0")
    limit = _SHARE * alone.peak_bytes[devices[0]]
    layers = [name for name in units.graph.groups if not units.by_name[name].pinned]
    halves = {name: devices[2 * index // len(layers)] for index, name in enumerate(layers)}
    split = {name: one.pinned or halves[one.group] for name, one in units.graph.operations.items()}
    even = planning.schedule_of(units.graph, split, machine)

    place_seconds, model = _timed(lambda: placement.place_model(model_fn, batch, devices, limit))
    report = placement.explain(model)
    first = _timed(lambda: model.train_on_batch(*batch))[0]
    peaks = [tf.config.experimental.get_memory_info(name)["peak"] for name in devices if "GPU" in name]
    plain = model_fn()
    plain_first = _timed(lambda: plain.train_on_batch(*batch))[0]
    ratios = [
        _timed(lambda: model.train_on_batch(*batch))[0] / _timed(lambda: plain.train_on_batch(*batch))[0]
        for _ in range(3)
    ]
    return {
        "place_model_seconds": place_seconds,
        "first_step_seconds": first,
        "plain_first_step_seconds": plain_first,
        "place_model_over_first_step": place_seconds / min(first, plain_first),
        "predicted_over_even_split": report.predicted_seconds / even.seconds,
        "step_over_plain_step": statistics.median(ratios),
        "limit_bytes": round(limit),
        "planned_bytes": [row.peak_bytes for row in report.devices[:2]],
        "measured_bytes": peaks,
        "even_split_bytes": [even.peak_bytes[name] for name in devices],
        "cut_bytes": report.cut_bytes,
    }


def main(argv: Sequence[str] | None = None) -> int:
    """Measures, prints, and writes."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.place_model")
    parser.add_argument("--json", metavar="FILE")
    parser.add_argument("--batch-size", type=int, default=8)
    arguments = parser.parse_args(argv)
    kind = "GPU" if len(tf.config.list_physical_devices("GPU")) >= 2 else "CPU"
    if kind == "CPU":
        cpu = tf.config.list_physical_devices("CPU")[0]
        tf.config.set_logical_device_configuration(cpu, [tf.config.LogicalDeviceConfiguration()] * 2)

    def resnet() -> keras.Model:
        model = keras.applications.ResNet50(weights=None)
        model.compile("adam", "sparse_categorical_crossentropy")
        return model

    images = np.random.default_rng(0).random((arguments.batch_size, 224, 224, 3), "float32")
    result = measure(resnet, (images, np.arange(len(images))), [f"{kind}:0", f"{kind}:1"])
    for name, value in result.items():
        sys.stdout.write(f"{name}: {round(value, 3) if isinstance(value, float) else value}\n")
    if arguments.json:
        write_results(arguments.json, [result])
    return 0


if __name__ == "__main__":
    sys.exit(main())
