"""Trains a DCN with raw IDs on each new day's Criteo-format files, reports its AUC on the next day, and exports it.

Without a cluster in the environment, it starts all tasks on this machine. In a cluster, it runs one task.
"""

import argparse
import os

import tfdist_ext
from examples.click_ranking.criteo import command, files
from examples.click_ranking.criteo.daily import drift, journal, tasks
from examples.click_ranking.criteo.tasks import create_strategy


def _normalized(pattern: str) -> str:
    return pattern.rstrip("/") if "://" in pattern else os.path.abspath(pattern)


def _id(text: str) -> str:
    column, value = text.removeprefix("C").split("=", 1)
    return f"{range(1, files.NUM_CATEGORIES + 1).index(int(column))}:{value}"


def create_parser(description: str) -> argparse.ArgumentParser:
    """Returns a parser with the flags of the daily job."""
    parser = command.create_parser(description)
    add = parser.add_argument
    add("--days", nargs="+", type=_normalized, metavar="PATTERN", help="one per day; generated if omitted")
    add("--test", metavar="PATTERN", help="held-out files for the AUC of the exports")
    add("--forget", nargs="+", type=_id, metavar="C3=VALUE", help="IDs to remove before each day's training")
    add("--num-days", type=int, default=5, help="generated days")
    add("--examples", type=int, default=100_000, help="generated examples per day")
    add("--capacity", type=int, default=100_000, help="embedding rows for all 26 columns")
    add("--min-count", type=int, default=2, help="steps that must contain an ID before it gets a row")
    return parser


def _run(options: argparse.Namespace) -> None:
    cluster = tfdist_ext.cluster.resolve()
    if cluster.jobs and not options.export_only:
        tasks.train(create_strategy(options.strategy), options)
        return
    if not options.export_only:
        if not options.days:
            *options.days, next_day = drift.generate(
                options.directory, options.num_days + 1, options.examples
            )
            options.test = options.test or next_day
        if pending := journal.pending(options.days, journal.read(options.directory)):
            for pattern in pending:
                files.find(pattern)
            command.launch(__package__, options.strategy, ["--days", *pending])
    tasks.report(journal.read(options.directory))
    tasks.export(options)


def main() -> None:
    """Checks the flags and runs the job."""
    parser = create_parser(__doc__)
    options = parser.parse_args()
    if tfdist_ext.cluster.resolve().jobs and not (options.days or options.export_only):
        parser.error("pass --days; files are generated only for a local run")
    if min(options.num_days, options.examples, options.capacity, options.min_count) < 1:
        parser.error("--num-days, --examples, --capacity and --min-count must be positive")
    command.run(_run, parser, options)


if __name__ == "__main__":
    main()
