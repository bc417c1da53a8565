"""`tfdist-ext demo` compares the results and speed of one device and several workers."""

from __future__ import annotations

import argparse
import json
import pathlib
import re
import sys
import tempfile
import time
from collections.abc import Sequence
from typing import Any

import numpy as np

from tfdist_ext._src.base.input_limits import MAX_TASKS_PER_HOST
from tfdist_ext._src.cluster import environment
from tfdist_ext._src.cluster.host.ports import ReservedPorts
from tfdist_ext._src.cluster.run_records.analysis.scaling import OneDevice
from tfdist_ext._src.cluster.run_records.recording.files import files_of
from tfdist_ext._src.tools.launch.checks import installation
from tfdist_ext._src.tools.launch.checks.machine import describe_machine
from tfdist_ext._src.tools.launch.commands.report import write
from tfdist_ext._src.tools.launch.commands.run import secret_of_job, up_to
from tfdist_ext._src.tools.launch.demo import demo_report
from tfdist_ext._src.tools.launch.jobs.plan import JobShape, plan_environments
from tfdist_ext._src.tools.launch.supervision.decisions import Rules
from tfdist_ext._src.tools.launch.supervision.supervisor import Supervisor

# What TensorFlow's libraries say while they are loaded, whatever TF_CPP_MIN_LOG_LEVEL is.
_NOISE = re.compile(r"WARNING: All log messages before absl::InitializeLog|I0000 00:00:")
# As in `demo_train`, which imports TensorFlow.
_ROWS_A_STEP = 32
_DESCRIPTION = """\
Trains a small convolutional network with Keras `fit` on 1,437 handwritten digits, first on one device, then
on worker processes of this machine under tfdist_ext.MultiWorkerMirroredStrategy, and compares results and speed.
Every process uses one CPU core. No download is needed. The exit code is 0 if the runs are equal and both accuracies
are above 0.97; it does not depend on the speed.
"""


def main(argv: Sequence[str]) -> int:
    """Runs the subcommand.

    Args:
        argv: Its flags.

    Returns:
        The exit code.
    """
    parser = _parser()
    arguments = parser.parse_args(list(argv))
    _say("Importing TensorFlow ...")
    if problem := installation.import_problem():
        sys.stderr.write(f"tfdist-ext demo: {problem}\n")
        return 1
    out = pathlib.Path(arguments.out)
    try:
        # Now, and not after a minute of training. The report of an earlier run must not be taken for this one's.
        out.mkdir(parents=True, exist_ok=True)
        (out / "report.json").unlink(missing_ok=True)
        for records in files_of(out / "run"):
            records.unlink()
        tempfile.TemporaryFile(dir=out).close()
    except OSError as error:
        parser.error(f"cannot write to --out {arguments.out}: {error.strerror}")
    return run(out, epochs=arguments.epochs, num_workers=arguments.workers)


def run(out: pathlib.Path, *, epochs: int, num_workers: int) -> int:
    """Trains both ways, compares, and writes `report.json`.

    Args:
        out: An existing folder.
        epochs: Epochs of each run.
        num_workers: Workers of the second run.

    Returns:
        The exit code.
    """
    begin = time.monotonic()
    runs, weights = [], []
    _say(f"A convolutional network on 1,437 digits: batch size {_ROWS_A_STEP}, one core per process.")
    with tempfile.TemporaryDirectory() as scratch:
        for index, count in enumerate((1, num_workers)):
            name = "one device" if count == 1 else f"{count} workers"
            _say(f"Training on {name} for {epochs} epochs ...")
            files = pathlib.Path(scratch, str(index))
            code = train(files, epochs=epochs, num_workers=count, report=out / "run" if count > 1 else None)
            if code != 0:
                sys.stderr.write(f"tfdist-ext demo: the training on {name} failed; see the output above.\n")
                return code
            runs.append(
                {"name": name, "workers": count, **json.loads(files.with_suffix(".json").read_text())}
            )
            with np.load(files.with_suffix(".npz"), allow_pickle=False) as arrays:
                weights.append(dict(arrays))
    report: dict[str, Any] = {
        "runs": runs,
        "equivalence": demo_report.compare(*weights),
        "speed_up": demo_report.examples_per_second(runs[1]) / demo_report.examples_per_second(runs[0]),
        "seconds": round(time.monotonic() - begin, 1),
        "machine": describe_machine(),
    }
    (out / "report.json").write_text(json.dumps(report, indent=2) + "\n")
    _say(
        f"\n{demo_report.as_text(report)}\n\nFinished in {report['seconds']:.0f} s. Results: {out / 'report.json'}"
    )
    if files_of(out / "run"):
        # Both had the same data and batches.
        alone = OneDevice(demo_report.examples_per_second(runs[0]), _ROWS_A_STEP)
        write(str(out / "run"), alone)
        _say(f"Run report: {out / 'run' / 'report.html'}")
    problems = demo_report.problems(report)
    for problem in problems:
        sys.stderr.write(f"tfdist-ext demo: {problem}\n")
    return 1 if problems else 0


def train(files: pathlib.Path, *, epochs: int, num_workers: int, report: pathlib.Path | None = None) -> int:
    """Runs the training program as one process without TF_CONFIG, or as a cluster.

    Args:
        files: Where the chief writes, without ending.
        epochs: Epochs.
        num_workers: Number of processes.
        report: Folder in which the run is written down, or None.

    Returns:
        The exit code of the job.
    """
    ports = ReservedPorts(num_workers)
    environments = plan_environments(
        JobShape(num_workers=num_workers),
        ports.ports,
        num_threads=num_workers,
        force=True,
        inherited=environment.inherited(),
        secret=secret_of_job(),
    )
    names = {}
    for task, variables in environments.items():
        # The comparison is about processes: on CPUs, so that it is the same everywhere.
        variables["CUDA_VISIBLE_DEVICES"] = "-1"
        variables[environment.KERAS_BACKEND] = "tensorflow"
        variables.setdefault("TF_CPP_MIN_LOG_LEVEL", "3")
        variables.pop(environment.REPORT, None)
        if num_workers == 1:
            del variables["TF_CONFIG"]
            names[task] = "one device"
    program = [
        sys.executable,
        "-m",
        "tfdist_ext._src.tools.launch.demo.demo_train",
        "--out",
        str(files),
        f"--epochs={epochs}",
        *([] if report is None else [f"--report={report.absolute()}"]),
    ]
    supervisor = Supervisor(program, lambda _: environments, rules=Rules(), names=names, hidden=_NOISE)
    ports.release()
    return supervisor.run()


def _say(text: str) -> None:
    sys.stdout.write(f"{text}\n")
    sys.stdout.flush()


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="tfdist-ext demo",
        description=_DESCRIPTION,
        formatter_class=argparse.RawDescriptionHelpFormatter,
        allow_abbrev=False,
    )
    add = parser.add_argument
    add(
        "--out", default="tfdist-ext-demo", metavar="DIR", help="output directory (default ./tfdist-ext-demo)"
    )
    add("--epochs", type=up_to(sys.maxsize), default=12, metavar="N", help="epochs of each run (default 12)")
    add(
        "--workers",
        type=up_to(MAX_TASKS_PER_HOST, 2),
        default=2,
        metavar="N",
        help="workers of the second run (default 2)",
    )
    return parser
