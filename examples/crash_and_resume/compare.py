"""Compares an uninterrupted job with a killed and resumed one: `python -m examples.crash_and_resume.compare`."""

import argparse
import subprocess
import sys
import tempfile

import numpy as np

# Only the order of float64 sums differs.
ELASTIC_TOLERANCE = 1e-12
WORTH_SHOWING = ("start ", "killed after", "weights ", "each example", "accuracy", "Training continues")


def main():
    """Parses the flags, runs both jobs, and says whether they are equal."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--workers", type=int, default=2, help="number of workers (%(default)s)")
    parser.add_argument("--kill-at-steps", default="30,75", metavar="K,K", help="see main.py (%(default)s)")
    parser.add_argument(
        "--elastic", action="store_true", help="compare three elastic workers with one process"
    )
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        if arguments.elastic:
            difference = elastic_difference(folder, arguments.kill_at_steps)
            print(f"== largest difference of a weight: {difference:.0e}")
            return 0 if difference < ELASTIC_TOLERANCE else 1
        print("== not killed", flush=True)
        whole = results(arguments.workers, f"{folder}/whole")
        print(f"== killed after steps {arguments.kill_at_steps}", flush=True)
        killed = results(arguments.workers, f"{folder}/killed", arguments.kill_at_steps)
    # All workers of both jobs say the same.
    equal = len(whole) == len(killed) == arguments.workers and len({*whole, *killed}) == 1
    print("== bit-identical" if equal else f"== NOT bit-identical: {whole} and {killed}")
    return 0 if equal else 1


def elastic_difference(folder: str, kill_at_steps: str) -> float:
    """Returns the largest difference between the weights of one process and of elastic workers that lose one."""
    print("== one process", flush=True)
    results(1, f"{folder}/one", flags=["--exact"])
    print("== three elastic workers", flush=True)
    results(3, f"{folder}/elastic", kill_at_steps, ["--exact"], ["--elastic", "2:3"])
    with np.load(f"{folder}/one/weights.npz") as one, np.load(f"{folder}/elastic/weights.npz") as elastic:
        return max(float(np.abs(one[name] - elastic[name]).max()) for name in one)


def results(num_workers, directory, kill_at_steps=None, flags=(), launcher_flags=()):
    """Runs the job under the launcher, and prints the lines that are worth it.

    Args:
        num_workers: Processes of the job.
        directory: For its checkpoints.
        kill_at_steps: See main.py.
        flags: Further flags of main.py.
        launcher_flags: Further flags of `tfdist-ext run`.

    Returns:
        What each worker said of its weights, its optimizer and its rows.
    """
    kills = ["--kill-at-steps", kill_at_steps] if kill_at_steps else []
    launcher = ["tfdist_ext", "run", "--workers", str(num_workers), "--max-restarts", "3"]
    program = [
        sys.executable,
        "-m",
        "examples.crash_and_resume.main",
        "--directory",
        directory,
        *kills,
        *flags,
    ]
    command = [
        sys.executable,
        "-m",
        *launcher,
        *launcher_flags,
        "--restart-backoff-seconds",
        "0.1",
        "--",
        *program,
    ]
    lines = []
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as job:
        for line in job.stdout:
            lines.append(line.rstrip())
            if any(words in line for words in WORTH_SHOWING):
                print(lines[-1], flush=True)
    if job.returncode != 0:
        raise SystemExit("\n".join(["the job failed:", *lines[-30:]]))
    said = {}
    for line in lines:
        task, _, text = line.partition("] ")
        if text.startswith(("weights ", "each example ")):
            said[task] = said.get(task, "") + text + " "
    return list(said.values())


if __name__ == "__main__":
    sys.exit(main())
