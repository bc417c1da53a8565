"""Compares the simulated times of `compare_policies` with those of real processes that sleep for the same delays."""

from __future__ import annotations

import argparse
import pathlib
import subprocess
import sys
import tempfile

_NUM_WORKERS, _STRAGGLER_FACTOR = 4, 3
_STEP_SECONDS, _JITTER_SECONDS = 0.8, 0.02
_BATCH_SIZE, _NUM_EPOCHS = 96, 4


def compare_with_simulation(options: argparse.Namespace) -> None:
    """Prints a row for each policy. The tasks share one host, because the simulation excludes transfers."""
    launcher = f"-m tfdist_ext run --chief --workers {_NUM_WORKERS} --ps 1 --".split()
    with tempfile.TemporaryDirectory() as folder:
        table = pathlib.Path(folder, "table.md")
        command = [sys.executable, *launcher, sys.executable, "-m", __name__, str(table)]
        subprocess.run(command, check=True, stdout=sys.stderr)
        print(table.read_text())


def _measure() -> str:
    import keras  # The other parts do not wait for TensorFlow.
    import tensorflow as tf

    import tfdist_ext

    def make_model() -> keras.Model:
        model = keras.Sequential([keras.Input((8, 8, 1)), keras.layers.Flatten(), keras.layers.Dense(10)])
        model.compile(keras.optimizers.SGD(0.2), keras.losses.SparseCategoricalCrossentropy(from_logits=True))
        return model

    policies = {
        "divided batch": tfdist_ext.Synchronous(divide_batch=True),
        "divided batch, 1 backup worker": tfdist_ext.Synchronous(1, divide_batch=True),
        "whole batches": tfdist_ext.Synchronous(),
        "whole batches, 1 backup worker": tfdist_ext.Synchronous(1),
        "staleness <= 4": tfdist_ext.BoundedStaleness(4),
        "asynchronous": tfdist_ext.Asynchronous(),
    }
    dataset = tfdist_ext.data.load_digits("train", batch_size=_BATCH_SIZE)
    simulated, real = (
        tfdist_ext.diagnostics.compare_policies(
            make_model,
            dataset,
            policies,
            num_batches=_NUM_EPOCHS * len(dataset),
            step_seconds=_STEP_SECONDS,
            jitter_seconds=_JITTER_SECONDS,
            straggler_factor=_STRAGGLER_FACTOR,
            clock=clock,
            evaluate_every_seconds=_STEP_SECONDS / 4,
            cluster=tf.distribute.cluster_resolver.TFConfigClusterResolver(),
        ).runs
        for clock in ("simulated", "wall")
    )
    lines = ["| policy | target loss | simulated, s | real, s | ratio | distortion |", "|---" * 6 + "|"]
    for predicted, measured in zip(simulated, real, strict=True):
        target = 1.1 * predicted.final_loss
        expected, found = (run.seconds_to(target) or float("nan") for run in (predicted, measured))
        cells = f"{target:.3f} | {expected:.1f} | {found:.1f} | {found / expected:.2f}"
        lines.append(f"| {predicted.label} | {cells} | {measured.distortion or ''} |")
    return "\n".join(lines)


if __name__ == "__main__":
    pathlib.Path(sys.argv[1]).write_text(_measure())
