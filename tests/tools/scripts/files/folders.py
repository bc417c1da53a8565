"""Runs a script in one process and on workers, and compares the files and what each process saw."""

import itertools
import json
import os
import sys
import tarfile
import textwrap
import zipfile

from tests.tools.scripts import jobs

HEAD = """
import contextlib, glob, json, os, pathlib, random, shutil, subprocess, sys, tarfile, tempfile, zipfile
from os import remove
from pathlib import Path
import keras, numpy as np, tensorflow as tf
RANK = json.loads(os.environ.get("TF_CONFIG", '{"task": {"index": 0}}'))["task"]["index"]
if "--data-parallel" in sys.argv:
    import tfdist_ext
    keras.distribution.set_distribution(keras.distribution.DataParallel())
keras.utils.set_random_seed(1)
gfile, seen, x = tf.io.gfile, {}, np.linspace(0, 1, 16, dtype="float32").reshape(8, 2)
model = keras.Sequential([keras.Input((2,)), keras.layers.Dense(1)])
model.compile("sgd", "mse")
def fit(*callbacks, epochs=1, **hooks):
    callbacks = [*callbacks, keras.callbacks.LambdaCallback(**hooks)]
    model.fit(x, x[:, :1], batch_size=4, epochs=epochs, verbose=0, callbacks=callbacks)
def see(*values):
    seen.setdefault(os.path.basename(os.getcwd()), []).append(f"{values} in line {sys._getframe(1).f_lineno}")
def append(path, text):
    with open(path, "a") as file:
        file.write(text)
def read(path):
    return Path(path).read_text()
leader_first = getattr(tf.distribute.get_strategy(), "leader_first", contextlib.nullcontext)
"""
TAIL = """
with leader_first():
    Path(__file__).with_name(f"seen-{RANK}.json").write_text(json.dumps(seen))
"""
FLAGS = {
    "one worker": "--workers 1",
    "two workers": "--workers 2",
    "three workers": "--workers 3",
    "mpi": "--mpi",
    "servers": "--workers 1 --ps 1",
    "elastic": "--elastic 2:2 --max-restarts 1",
}
# These contain times, or weights that were rounded differently.
_BY_NAME = (".keras", ".h5", ".npz", ".pb", ".index", "-of-00001", "checkpoint", ".extracted")


def contents(folder):
    """Returns the content of each path below a folder."""
    found = {}
    for path in folder.rglob("*"):
        if path.is_symlink():
            content = os.readlink(path)
        elif path.is_dir() or path.name.endswith(_BY_NAME):
            content = path.is_dir()
        elif path.suffix == ".zip" and zipfile.is_zipfile(path):
            with zipfile.ZipFile(path) as file:
                content = {name: file.read(name) for name in file.namelist()}
        elif path.suffix == ".tar" and tarfile.is_tarfile(path):
            with tarfile.open(path) as file:
                content = {one.name: one.isfile() and file.extractfile(one).read() for one in file}
        else:
            content = path.stat().st_mode, path.read_bytes()
        found[str(path.relative_to(folder))] = content
    return found


def assert_same_files(folder, expected):
    found, expected = contents(folder), contents(expected)
    for name in {*found, *expected}:
        assert found.get(name) == expected.get(name), (
            f"{folder}/{name}: {found.get(name)}, {expected.get(name)}"
        )


class Run:
    """A finished run of a script in the directory `work`. Running it again with the same folder keeps its files."""

    def __init__(self, folder, launcher, body, head=HEAD, tail=TAIL):
        self.work, self.temporary = folder / "work", folder / "tmp"
        self.temporary.mkdir(parents=True, exist_ok=True)
        self.source = head + textwrap.dedent(body) + tail
        (folder / "script.py").write_text(self.source)
        command = [sys.executable, folder / "script.py"]
        if launcher == "data parallel":
            command = [*jobs.COMMAND, "run", "--", *command, "--data-parallel"]
        elif launcher != "plain":
            command = [*jobs.COMMAND, "train", *FLAGS[launcher].split(), command[1]]
        self.done = jobs.call(self.work, command, KERAS_HOME=str(folder), TMPDIR=str(self.temporary))
        self.seen = [json.loads(path.read_text()) for path in sorted(folder.glob("seen-*.json"))]

    def assert_equals(self, plain, name):
        """Compares one subfolder, and what every worker saw in it, with the run of one process."""
        jobs.succeeded(plain.done), jobs.succeeded(self.done)
        assert_same_files(self.work / name, plain.work / name)
        assert len(self.seen) > 1 and plain.seen[0][name]
        for rank, seen in enumerate(self.seen):
            for found, expected in itertools.zip_longest(seen[name], plain.seen[0][name]):
                assert found == expected, f"In {name}, worker {rank} saw {found} instead of {expected}"

    def line_of(self, text):
        """Returns how a message names the line that contains a text."""
        return f"script.py, line {self.source[: self.source.index(text)].count(chr(10)) + 1}"
