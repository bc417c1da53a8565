"""Measures what changing files once costs a script.

    python -m benchmarks.script_files [--files 20000] [--workers 2]

The same script runs in one process and under `tfdist-ext train`. A phase ends when all workers have had their turns.
"""

from __future__ import annotations

import argparse
import json
import pathlib
import subprocess
import sys
import tempfile

_SCRIPT = """
import glob, json, os, pathlib, shutil, sys, time, zipfile
import keras, numpy as np, tensorflow as tf

names, times = [f"{number % 10}/{number}.txt" for number in range(int(sys.argv[1]))], {}
with zipfile.ZipFile("data.zip", "w") as archive:
    for name in names:
        archive.writestr(name, "x" * 1000)
model, x = keras.Sequential([keras.Input((8,)), keras.layers.Dense(8)]), np.ones((256, 8), "float32")
model.compile("sgd", "mse")
model.fit(x, x, verbose=0)
files = [pathlib.Path("data", name) for name in names]
phases = {
    "unpack": lambda: zipfile.ZipFile("data.zip").extractall("data"),
    "read": lambda: [file.read_text() for file in files if file.exists()],
    "rewrite": lambda: [file.write_text(file.read_text().upper()) for file in files],
    "remove": lambda: shutil.rmtree("data"),
    "20 epochs": lambda: model.fit(x, x, epochs=20, verbose=0),
    "20 epochs with saves": lambda: model.fit(
        x, x, epochs=20, verbose=0, callbacks=[keras.callbacks.ModelCheckpoint("model.keras")]
    ),
}
for name, phase in phases.items():
    begin = time.perf_counter()
    phase()
    tf.Variable(0.0)
    times[name] = time.perf_counter() - begin
print(json.dumps(times))
"""


def measure(launcher: list[str], num_files: int) -> dict[str, float]:
    """Returns the seconds of each phase."""
    with tempfile.TemporaryDirectory() as folder:
        pathlib.Path(folder, "script.py").write_text(_SCRIPT)
        command = [sys.executable, *launcher, "script.py", str(num_files)]
        return json.loads(subprocess.check_output(command, cwd=folder, timeout=3600))


def main() -> None:
    """Prints the table."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--files", type=int, default=20000)
    parser.add_argument("--workers", default="2")
    arguments = parser.parse_args()
    plain = measure([], arguments.files)
    train = measure(["-m", "tfdist_ext", "train", "--workers", arguments.workers], arguments.files)
    print(f"{'phase':22}{'plain, s':>10}{'train, s':>10}{'ratio':>8}")
    for name, seconds in plain.items():
        print(f"{name:22}{seconds:10.2f}{train[name]:10.2f}{train[name] / seconds:8.1f}")


if __name__ == "__main__":
    main()
