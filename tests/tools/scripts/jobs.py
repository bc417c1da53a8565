"""Runs scripts with plain Python and with `tfdist-ext train`."""

import json
import os
import pathlib
import subprocess
import sys
import textwrap

from tfdist_ext._src.cluster.host.ports import ReservedPorts

PROGRAMS = pathlib.Path(__file__).parent / "programs"
COMMAND = [sys.executable, "-m", "tfdist_ext"]
SECONDS = 600


def write(folder, source, name="script.py"):
    """Writes a script, and returns its name."""
    (folder / name).write_text(textwrap.dedent(source))
    return name


def call(folder, command, **variables):
    """Runs a command in a folder, which is also the home of Keras."""
    folder.mkdir(exist_ok=True)
    variables = {**os.environ, "KERAS_HOME": str(folder / ".keras"), **variables}
    return subprocess.run(
        list(map(str, command)),
        cwd=folder,
        env=variables,
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=SECONDS,
    )


def train(folder, *arguments, **variables):
    """Runs `tfdist-ext train`."""
    return call(folder, [*COMMAND, "train", *arguments], **variables)


def plain(folder, seed, script, **variables):
    """Runs a script in one process, with a seed at its top."""
    code = f"import keras, runpy; keras.utils.set_random_seed({seed}); runpy.run_path({str(script)!r})"
    return succeeded(call(folder, [sys.executable, "-c", code], PYTHONHASHSEED="0", **variables))


def train_as_tasks(folder, num_workers, *arguments, prefixes=None):
    """Runs `tfdist-ext train` once for each worker of a TF_CONFIG, and returns their codes and output."""
    reserved = ReservedPorts(num_workers)
    cluster = {"worker": [f"127.0.0.1:{port}" for port in reserved.ports]}
    reserved.release()
    inherited = {name: value for name, value in os.environ.items() if name != "PYTHONHASHSEED"}
    logs, tasks = [folder / f"task-{index}.log" for index in range(num_workers)], []
    try:
        for index, log in enumerate(logs):
            config = json.dumps({"cluster": cluster, "task": {"type": "worker", "index": index}})
            with log.open("w") as output:
                tasks.append(
                    subprocess.Popen(
                        [*(prefixes[index] if prefixes else ()), *COMMAND, "train", *arguments],
                        cwd=folder,
                        env={**inherited, "TF_CONFIG": config},
                        stdout=output,
                        stderr=output,
                    )
                )
        return [task.wait(SECONDS) for task in tasks], [log.read_text() for log in logs]
    finally:
        for task in tasks:
            task.kill()
            task.wait()


def succeeded(done):
    """Returns a finished command, whose exit code must be 0."""
    assert done.returncode == 0, done.stdout[-2000:] + done.stderr[-4000:]
    return done
