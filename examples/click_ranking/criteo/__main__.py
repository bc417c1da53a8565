"""Trains a DCN on Criteo-format files, evaluates it in a separate task, and exports it.

Without a cluster in the environment, it starts all tasks on this machine. In a cluster, it runs one task.
"""

import argparse
import pathlib

import keras

import tfdist_ext
from examples.click_ranking.criteo import command, files, tasks


def _parser() -> argparse.ArgumentParser:
    parser = command.create_parser(__doc__)
    add = parser.add_argument
    add("--train", metavar="PATTERN", help="TSV, CSV or Parquet files, or directories; generated if omitted")
    add("--test", metavar="PATTERN", help="held-out files; required with --train")
    add("--format", choices=["tsv", "parquet"], default="tsv", help="of generated files")
    add("--examples", type=int, default=200_000, help="generated training examples")
    add("--table-rows", type=int, default=100_000, help="hash buckets of each of the 26 tables")
    add("--epochs", type=int, default=1, help="passes over the files")
    return parser


def _generate(options: argparse.Namespace) -> None:
    folder = pathlib.Path(options.directory)
    folder.mkdir(parents=True, exist_ok=True)
    for seed, (name, size) in enumerate((("train", options.examples), ("test", 8192))):
        path = folder / f"generated-{name}.{options.format}"
        files.generate(path, size, seed)
        setattr(options, name, str(path))


def _run(options: argparse.Namespace) -> None:
    keras.utils.set_random_seed(1)
    cluster = tfdist_ext.cluster.resolve()
    if options.export_only:
        tasks.export(options)
    elif cluster.jobs:
        (tasks.evaluate if cluster.task.type == "evaluator" else tasks.train)(options)
    else:
        if options.train is None:
            _generate(options)
        for pattern in (options.train, options.test):
            files.read(files.find(pattern), 1, options.table_rows).take(1).get_single_element()
        flags = ["--train", options.train, "--test", options.test]
        command.launch(__package__, options.strategy, flags, "--evaluator")
        tasks.export(options)


def main() -> None:
    """Checks the flags and runs the job."""
    parser = _parser()
    options = parser.parse_args()
    options.checkpoints = f"{options.directory}/checkpoints"
    if (options.train or options.test or tfdist_ext.cluster.resolve().jobs) and not (
        options.train and options.test
    ):
        parser.error("pass both --train and --test; files are generated only for a local run without either")
    command.run(_run, parser, options)


if __name__ == "__main__":
    main()
