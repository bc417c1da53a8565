"""Runs Keras' own tests under the strategies of this package, and says what fails that passes on one device.

`python -m tests.conformance.peers [--places outside mirrored parameter_servers]
[--folders losses optimizers callbacks trainers]`.
Ends with 1 where a test fails for no reason that `known.py` has. At the place `outside`, strategies are
created but no scope is entered, and every test must have the same outcome as without tfdist_ext.
Keras' package brings its tests up to version 3.15.
"""

import argparse
import collections
import json
import os
import pathlib
import subprocess
import sys
import tempfile

from tests.conformance.peers.known import reason_of

FOLDERS = ("losses", "optimizers", "callbacks", "trainers")
PLACES = ("outside", "mirrored", "parameter_servers")
_MOST_SECONDS = 5400


def results_at(place, folders):
    """Returns outcome and words of each of Keras' tests, by name."""
    import keras

    source = pathlib.Path(keras.__file__).parent / "src"
    files = sorted(str(path) for folder in folders for path in (source / folder).glob("*_test.py"))
    # One of its tests has TensorFlow forget all devices, and with them the cluster.
    files.sort(key=lambda path: path.endswith("swap_ema_weights_test.py"))
    if not files:
        raise SystemExit(
            f"Keras {keras.__version__} is installed without its tests: `pip install 'keras==3.15.*'` brings them."
        )
    with tempfile.TemporaryDirectory() as empty:
        results = pathlib.Path(empty, "results.json")
        environ = {
            **os.environ,
            "KERAS_BACKEND": "tensorflow",
            "PYTHONPATH": os.pathsep.join(
                filter(None, [str(pathlib.Path(__file__).parents[3]), os.environ.get("PYTHONPATH")])
            ),
            "TFDIST_EXT_TESTS_PEERS": json.dumps({"place": place, "results": str(results)}),
        }
        command = [sys.executable, "-m", "pytest", "-q", "-c", os.devnull, "--rootdir", empty]
        command += [
            "-p",
            "tests.conformance.peers.plugin",
            "-p",
            "no:cacheprovider",
            "--continue-on-collection-errors",
        ]
        log = subprocess.run(
            [*command, *files], cwd=empty, env=environ, capture_output=True, text=True, timeout=_MOST_SECONDS
        )
        if not results.exists():
            raise RuntimeError(f"No results from {place}: {log.stdout[-2000:]}{log.stderr[-2000:]}")
        return {name: (outcome, words) for name, outcome, words in json.loads(results.read_text())}


def changed_outcomes(results, expected):
    """Returns the counts of outcomes, and the tests whose outcome differs or that only one of the runs has."""
    counts, changed = collections.Counter(), {}
    for name in sorted(results.keys() | expected.keys()):
        (outcome, words), (before, _) = (run.get(name, ("missing", "")) for run in (results, expected))
        counts[outcome if outcome == before else "wrong"] += 1
        if outcome != before:
            changed[name] = f"{outcome}, but {before} without tfdist_ext. {words}".strip()
    return dict(counts), changed


def compared(place, results, expected):
    """Returns the counts of a place, with those of each known reason, and what fails there for no known reason."""
    if place == "outside":
        return changed_outcomes(results, expected)
    counts, unknown = collections.Counter(), {}
    for name, (outcome, words) in results.items():
        if outcome != "failed":
            counts[outcome] += 1
        elif expected.get(name, ("failed",))[0] == "failed":
            counts["fails on one device too"] += 1
        elif (reason := reason_of(place, name, words)) is not None:
            counts[reason] += 1
        else:
            counts["wrong"] += 1
            unknown[name] = words
    return dict(counts), unknown


def main():
    """Prints one line of JSON for each place, and what is wrong; returns the exit code."""
    parser = argparse.ArgumentParser(prog="python -m tests.conformance.peers", description=__doc__)
    parser.add_argument("--places", nargs="+", choices=PLACES, default=PLACES)
    parser.add_argument("--folders", nargs="+", default=FOLDERS, help="Folders of Keras' source.")
    arguments = parser.parse_args()
    expected = results_at("one_device", arguments.folders)
    failures, table = {}, {}
    for place in arguments.places:
        table[place], unknown = compared(place, results_at(place, arguments.folders), expected)
        print(json.dumps({"place": place, **table[place]}), flush=True)
        failures.update({f"{place} {name}": words for name, words in unknown.items()})
    for name, words in failures.items():
        print(f"{name}: {words}")
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main())
