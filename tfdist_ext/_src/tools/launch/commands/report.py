"""`tfdist-ext report` analyzes a recorded run."""

from __future__ import annotations

import argparse
import json
import pathlib
import sys
from collections.abc import Mapping, Sequence
from typing import Any

from tfdist_ext._src.cluster.run_records.analysis.costs import read_prices
from tfdist_ext._src.cluster.run_records.analysis.run import Run
from tfdist_ext._src.cluster.run_records.analysis.scaling import OneDevice
from tfdist_ext._src.cluster.run_records.analysis.trace import trace
from tfdist_ext._src.cluster.run_records.recording.files import read_records
from tfdist_ext._src.tools.diagnostics.report import comparison, hosts, membership, run_page, shares, tables
from tfdist_ext._src.tools.diagnostics.report.summary import summary_of

_EPILOG = """\
DIR is the directory passed to `tfdist-ext run --report` or `tfdist_ext.diagnostics.RunRecorder`. The command writes
report.html, report.json and trace.json (for ui.perfetto.dev) there. TensorBoard reads DIR/tensorboard.

  tfdist-ext run --workers 2 --report two -- python train.py
  tfdist-ext run --workers 1 --report one -- python train.py
  tfdist-ext report two --one-device one
  tfdist-ext report --compare one two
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
    if bool(arguments.compare) == bool(arguments.directory):
        parser.error("specify one run directory, or two after --compare.")
    try:
        if arguments.compare:
            summaries = [summary_of(Run.of(read_records(directory))) for directory in arguments.compare]
            sys.stdout.write(comparison.as_text(arguments.compare, summaries))
            return 0
        alone = arguments.one_device and OneDevice.of(Run.of(read_records(arguments.one_device)))
        prices = read_prices(arguments.prices) if arguments.prices else None
        sys.stdout.write(write(arguments.directory, alone, prices))
        return 0
    except (OSError, ValueError) as error:
        sys.stderr.write(f"tfdist-ext report: {error}\n")
        return 1


def write(
    directory: str, one_device: OneDevice | None = None, prices: Mapping[str, float] | None = None
) -> str:
    """Writes the report of a run into its folder.

    Args:
        directory: The folder.
        one_device: How fast the same program is on one device, or None.
        prices: Price of an hour of a task, by job, or None.

    Returns:
        What it says in short.

    Raises:
        OSError: There are no records, or nothing can be written.
        ValueError: A job of the run has no price.
    """
    run = Run.of(read_records(directory))
    summary = summary_of(run, one_device, prices)
    folder = pathlib.Path(directory)
    (folder / "report.html").write_text(run_page.page(summary), encoding="utf-8")
    (folder / "report.json").write_text(_json(summary), encoding="utf-8")
    (folder / "trace.json").write_text(_json(trace(run)), encoding="utf-8")
    lines = [run_page.headline(summary), *(f"- {one['text']}" for one in summary["advice"])]
    lines += shares.lines(summary) + hosts.lines(summary) + membership.lines(summary) + tables.lines(summary)
    if summary["cost"] is not None:
        lines.append(f"Cost: {run_page.cost_text(summary['cost'])}")
    return "\n".join([*lines, f"Report: {folder / 'report.html'}", ""])


def _json(value: Any) -> str:
    # JSON has no NaN or infinity, which the logs of a diverged run contain.
    finite = json.loads(json.dumps(value, default=str), parse_constant=lambda _: None)
    return json.dumps(finite) + "\n"


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="tfdist-ext report",
        description="Reports a run's time breakdown, stragglers and cost.",
        epilog=_EPILOG,
        formatter_class=argparse.RawDescriptionHelpFormatter,
        allow_abbrev=False,
    )
    add = parser.add_argument
    add("directory", nargs="?", metavar="DIR", help="run directory")
    add(
        "--one-device",
        metavar="DIR",
        help="directory of a single-device run of the same program, as the scaling baseline",
    )
    add(
        "--prices",
        metavar="FILE",
        help='JSON file with the hourly price per task: {"worker": 0.5, "ps": 0.2}',
    )
    add("--compare", nargs=2, metavar=("A", "B"), help="compare two runs")
    return parser
