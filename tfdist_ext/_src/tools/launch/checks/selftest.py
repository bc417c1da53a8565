"""The command `tfdist-ext selftest`, which verifies a cluster before its first real job."""

from __future__ import annotations

import argparse
import platform
import sys
import tempfile
import traceback
from collections.abc import Sequence

from tfdist_ext._src.base import builds, errors, package
from tfdist_ext._src.cluster import environment
from tfdist_ext._src.cluster.host.tpu_chips import find_tpu
from tfdist_ext._src.tools.launch.checks import installation, machine


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="tfdist-ext selftest",
        description="Checks devices, step placement, bandwidth, equivalence to single-device training, and saving and "
        "resuming. Start it on every task like a training script, for example: tfdist-ext run --workers 2 "
        "-- tfdist-ext selftest",
        epilog="The exit code is 0 only if all checks pass.",
        allow_abbrev=False,
    )
    add = parser.add_argument
    add("--directory", help="directory or bucket URL for test checkpoints (default: the temporary directory)")
    add(
        "--all-reduce",
        choices=["ring", "tensorflow", "mpi"],
        help="all-reduce backend of synchronous workers (default: automatic)",
    )
    add(
        "--megabytes",
        type=int,
        default=32,
        help="size of the tensor in the bandwidth test, from 1 to 1024 (default 32)",
    )
    return parser


def _print(label: str, text: str) -> None:
    sys.stdout.write(f"{label:<12} {text}\n")
    sys.stdout.flush()


def _tpu_versions() -> str:
    """Lists what decides whether TensorFlow can use a TPU, without importing it."""
    found = {
        "tfdist_ext": package.VERSION,
        "Python": platform.python_version(),
        **builds.installed_builds(),
    }
    found |= {name: machine.version_of(name) for name in ("libtpu", "keras", "numpy", "protobuf")}
    plugin = "set" if environment.variable(environment.PLUGIN_LIBRARY) else "not set"
    return f"{', '.join(map(' '.join, found.items()))}; {environment.PLUGIN_LIBRARY} is {plugin}"


def main(argv: Sequence[str]) -> int:
    """Runs the subcommand, and returns 0 if all checks pass, else 1."""
    parser = _parser()
    arguments = parser.parse_args(list(argv))
    if not 1 <= arguments.megabytes <= 1024:
        parser.error(f"--megabytes must be from 1 to 1024; received {arguments.megabytes}")
    tpu = None if arguments.all_reduce else find_tpu()[0]
    if tpu is not None:  # An unsuitable driver ends the process.
        _print("versions", _tpu_versions())
    try:
        from tfdist_ext._src.tools.launch.checks import selftest_checks as checks
        from tfdist_ext._src.tools.launch.checks import selftest_steps, selftest_tpu
    except Exception:
        if not (problem := installation.import_problem()):
            raise
        _print("import", f"FAILED: {problem}")
        return 1

    def print_failure(label: str, error: Exception) -> None:
        if not isinstance(error, (checks.CheckFailedError, errors.TfdistError, OSError)):
            traceback.print_exc()
        _print(label, f"FAILED: {error}")

    directory = arguments.directory or tempfile.gettempdir()
    try:
        if tpu is not None:
            strategy, of_training = selftest_tpu.connect(tpu, directory)
        elif (strategy := checks.create_strategy(arguments.all_reduce)) is None:
            return 0
        else:
            of_training = {
                "equality": lambda: checks.equality(strategy),
                "checkpoint": lambda: checks.resume(strategy, directory),
            }
    except Exception as error:
        print_failure("cluster", error)
        return 1
    failed = []
    for label, check in {
        "devices": lambda: checks.devices(strategy),
        "steps": lambda: selftest_steps.steps(strategy),
        "backend": lambda: checks.backend(strategy),
        "bandwidth": lambda: checks.bandwidth(strategy, arguments.megabytes),
        **of_training,
    }.items():
        try:
            result = check()
        except Exception as error:
            print_failure(label, error)
            if tpu is None:  # Later checks would wait for tasks that are still in this one.
                return 1
            failed.append(label)
        else:
            if checks.is_chief(strategy):
                _print(label, result)
    if checks.is_chief(strategy):
        _print("result", f"FAILED: {', '.join(failed)}" if failed else "all checks passed")
    if tpu is not None:
        _print(
            "report",
            "TPU support is tested only on an emulator. Please report these lines and the type of your TPU.",
        )
    return 1 if failed else 0
