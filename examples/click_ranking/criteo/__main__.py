"""Trains a DCN on Criteo-format files, evaluates it in a separate task, and exports it.

Without a cluster in the environment, it starts all tasks on this machine. In a cluster, it runs one task.
"""

import argparse
import pathlib
import subprocess
import sys
import time
import warnings

import keras

import tfdist_ext
from examples.click_ranking.criteo import errors, files, tasks

_LOCAL_TASKS = {"workers": "--workers 2", "servers": "--chief --workers 2 --ps 2"}
_PEER_EXIT_SECONDS = 15


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.ArgumentDefaultsHelpFormatter
    )
    add = parser.add_argument
    add("--strategy", choices=_LOCAL_TASKS, default="workers", help="the tasks that hold the tables")
    add("--directory", required=True, help="for checkpoints and the export; shared by all tasks")
    add("--train", metavar="PATTERN", help="TSV, gzip or Parquet files, or directories; generated if omitted")
    add("--test", metavar="PATTERN", help="held-out files; required with --train")
    add("--format", choices=["tsv", "parquet"], default="tsv", help="of generated files")
    add("--examples", type=int, default=200_000, help="generated training examples")
    add("--table-rows", type=int, default=100_000, help="hash buckets of each of the 26 tables")
    add("--batch-size", type=int, default=512, help="examples per worker")
    add("--epochs", type=int, default=1, help="passes over the files")
    add("--save-every", type=int, default=50, metavar="STEPS", help="checkpoint interval")
    add("--kill-at-step", type=int, metavar="STEP", help="kill the chief once, to show a resume")
    add("--export-only", action="store_true", help="export the latest checkpoint and exit")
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
        launcher = (
            f"-m tfdist_ext.launch.command run {_LOCAL_TASKS[options.strategy]} --evaluator --max-restarts 1"
        )
        task = ["-m", __package__, *sys.argv[1:], "--train", options.train, "--test", options.test]
        if status := subprocess.call([sys.executable, *launcher.split(), "--", sys.executable, *task]):
            sys.exit(status)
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
    if options.kill_at_step and options.kill_at_step < options.save_every:
        parser.error("--kill-at-step must be at least --save-every, or there is no checkpoint to resume from")
    # Keras warns at the end of every dataset whose length it does not know.
    warnings.filterwarnings("ignore", "Your input ran out of data")
    try:
        _run(options)
    except FileNotFoundError as error:
        parser.error(str(error))
    except FloatingPointError as error:
        parser.exit(1, f"error: {error}\n")
    except ModuleNotFoundError as error:
        if error.name != "pyarrow":
            raise
        parser.error("Parquet files require pyarrow: run `pip install -e '.[parquet]'` in the checkout")
    except tfdist_ext.errors.PeerInputError as error:
        # The launcher reports the first task that exits, which should be the one that knows the cause.
        time.sleep(_PEER_EXIT_SECONDS)
        parser.exit(1, f"error: The input of {error.task} failed. Its log has the cause.\n")
    except Exception as error:
        if (message := errors.message_of(error)) is None:
            raise
        # The launcher does not restart a job that exits with code 2.
        parser.exit(2, f"error: {message}\n")


if __name__ == "__main__":
    main()
