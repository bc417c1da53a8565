"""Compares the updates per second of a parameter server job with and without protected traffic.

    python -m benchmarks.protected_traffic [--rounds 5]

Both jobs stay up and take turns, epoch by epoch, so that other load on the machine affects them alike.
"""

import argparse
import contextlib
import pathlib
import socket
import statistics
import subprocess
import sys
import tempfile
import time

import psutil

_STEPS = 200
_WIDTHS = (64, 1024)
_TIMEOUT_SECONDS = 600.0
_EXIT_SECONDS = 30.0
_MODES = {"unprotected": [], "protected": ["--protect-traffic"]}


def _train(path: str, num_epochs: int) -> None:
    """Trains one square dense layer of each width. Each epoch starts on a byte from the socket at `path`."""
    import keras
    import tensorflow as tf

    import tfdist_ext

    strategy = tfdist_ext.ParameterServerStrategy(update_policy=tfdist_ext.Asynchronous())
    with socket.socket(socket.AF_UNIX) as turns:
        turns.settimeout(_TIMEOUT_SECONDS)
        turns.connect(path)
        pace = keras.callbacks.LambdaCallback(
            on_epoch_begin=lambda *_: turns.recv(1), on_epoch_end=lambda *_: turns.send(b".")
        )
        for width in _WIDTHS:
            with strategy.scope():
                model = keras.Sequential([keras.Input((width,)), keras.layers.Dense(width, use_bias=False)])
                model.compile("sgd", "mse")
            data = tf.data.Dataset.from_tensors((tf.ones((32, width)), tf.ones((32, width)))).repeat(_STEPS)
            model.fit(data, epochs=num_epochs, verbose=0, shuffle=False, callbacks=[pace])
        turns.recv(1)  # The CPU time of the last epoch is read from the running processes.


def _epoch(job: psutil.Process, turns: socket.socket) -> tuple[float, float, float]:
    """Returns the updates per second, and the CPU milliseconds per update of the tasks and of their proxies."""
    processes = {one: any("tunnel_proxy" in word for word in one.cmdline()) for one in job.children(True)}
    before, started = {one: sum(one.cpu_times()[:2]) for one in processes}, time.monotonic()
    turns.send(b".")
    if not turns.recv(1):
        raise RuntimeError("The job has ended early.")
    seconds, used = time.monotonic() - started, [0.0, 0.0]
    for one, is_proxy in processes.items():
        used[is_proxy] += 1000 * (sum(one.cpu_times()[:2]) - before[one]) / _STEPS
    return _STEPS / seconds, used[0], used[1]


def _end(job: psutil.Process) -> None:
    if psutil.wait_procs([job], _EXIT_SECONDS)[1]:
        job.terminate()


def main() -> None:
    """Prints the medians over the rounds, after a warm-up round."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=5, help="epochs per job and model size")
    parser.add_argument("--task", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.task:
        _train(options.task, options.rounds + 1)
        return
    with contextlib.ExitStack() as stack:
        path = str(pathlib.Path(stack.enter_context(tempfile.TemporaryDirectory()), "turns"))
        listener = stack.enter_context(socket.create_server(path, family=socket.AF_UNIX))
        listener.settimeout(_TIMEOUT_SECONDS)
        launcher = [sys.executable, *"-m tfdist_ext run --chief --workers 2 --ps 1".split()]
        task = [sys.executable, "-m", "benchmarks.protected_traffic", *sys.argv[1:], "--task", path]
        jobs = {}
        for mode, flags in _MODES.items():
            job = psutil.Popen([*launcher, *flags, "--", *task], stdin=subprocess.DEVNULL, stdout=sys.stderr)
            stack.callback(_end, job)
            jobs[mode] = job, stack.enter_context(listener.accept()[0])
            jobs[mode][1].settimeout(_TIMEOUT_SECONDS)
        for width in _WIDTHS:
            rounds = [{mode: _epoch(*jobs[mode]) for mode in jobs} for _ in range(options.rounds + 1)][1:]
            ratios = sorted(one["protected"][0] / one["unprotected"][0] for one in rounds)
            sys.stdout.write(
                f"{4 * width**2 // 1024} KiB: ratio {statistics.median(ratios):.2f} "
                f"({ratios[0]:.2f} to {ratios[-1]:.2f})\n"
            )
            for mode in jobs:
                rate, tasks, proxies = map(
                    statistics.median, zip(*(one[mode] for one in rounds), strict=True)
                )
                sys.stdout.write(
                    f"  {mode}: {rate:.0f} updates/s; CPU per update: tasks {tasks:.1f} ms, proxies {proxies:.1f} ms\n"
                )


if __name__ == "__main__":
    main()
