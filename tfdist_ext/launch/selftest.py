"""The command `tfdist-ext selftest`, which verifies a cluster before its first real job."""

from __future__ import annotations

import argparse
import sys
import tempfile
import traceback
from collections.abc import Sequence

from tfdist_ext import errors
from tfdist_ext.launch import installation


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="tfdist-ext selftest",
        description="Checks devices, where steps run, bandwidth, equality with one device, and a save and resume. "
        "Start it on every task like a training script, for example: tfdist-ext run --workers 2 -- tfdist-ext selftest",
        epilog="The exit code is 0 only if all checks pass.",
        allow_abbrev=False,
    )
    add = parser.add_argument
    add("--directory", help="directory or bucket URL for test checkpoints (default: the temporary directory)")
    add(
        "--all-reduce",
        choices=["ring", "tensorflow", "mpi"],
        help="backend of synchronous workers (default: automatic)",
    )
    add("--megabytes", type=int, default=32, help="size of the transferred tensor (default 32)")
    return parser


def _print(label: str, text: str) -> None:
    sys.stdout.write(f"{label:<12} {text}\n")
    sys.stdout.flush()


def main(argv: Sequence[str]) -> int:
    """Runs the subcommand, and returns 0 if all checks pass, else 1."""
    parser = _parser()
    arguments = parser.parse_args(list(argv))
    if not 1 <= arguments.megabytes <= 1024:
        parser.error(f"--megabytes must be from 1 to 1024; received {arguments.megabytes}")
    try:
        from tfdist_ext.launch import selftest_checks as checks
        from tfdist_ext.launch import selftest_steps
    except Exception:
        if not (problem := installation.import_problem()):
            raise
        _print("import", f"FAILED: {problem}")
        return 1

    label = "cluster"
    try:
        strategy = checks.create_strategy(arguments.all_reduce)
        if strategy is None:
            return 0
        for label, check in {
            "devices": lambda: checks.devices(strategy),
            "steps": lambda: selftest_steps.steps(strategy),
            "backend": lambda: checks.backend(strategy),
            "bandwidth": lambda: checks.bandwidth(strategy, arguments.megabytes),
            "equality": lambda: checks.equality(strategy),
            "checkpoint": lambda: checks.resume(strategy, arguments.directory or tempfile.gettempdir()),
        }.items():
            result = check()
            if checks.is_chief(strategy):
                _print(label, result)
    except Exception as error:  # Later checks would wait for tasks that are still in this one.
        if not isinstance(error, (checks.CheckFailedError, errors.TfdistError, OSError)):
            traceback.print_exc()
        _print(label, f"FAILED: {error}")
        return 1
    if checks.is_chief(strategy):
        _print("result", "all checks passed")
    return 0
