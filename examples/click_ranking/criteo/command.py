"""The command line that the Criteo jobs share: common flags, the local cluster and exit codes."""

import argparse
import subprocess
import sys
import time
import warnings
from collections.abc import Callable

import tfdist_ext
from examples.click_ranking.criteo import errors

_LOCAL_TASKS = {"workers": "--workers 2", "servers": "--chief --workers 2 --ps 2"}
_TABLE_DTYPES = ("float32", "float16", "int8")
_PEER_EXIT_SECONDS = 15


def create_parser(description: str) -> argparse.ArgumentParser:
    """Returns a parser with the common flags."""
    parser = argparse.ArgumentParser(
        description=description, formatter_class=argparse.ArgumentDefaultsHelpFormatter
    )
    add = parser.add_argument
    add("--strategy", choices=_LOCAL_TASKS, default="workers", help="the tasks that hold the tables")
    add("--directory", required=True, help="for checkpoints and the export; shared by all tasks")
    add("--batch-size", type=int, default=512, help="examples per worker")
    add("--save-every", type=int, default=50, metavar="STEPS", help="checkpoint interval")
    add("--kill-at-step", type=int, metavar="STEP", help="kill the chief once, to show a resume")
    add("--table-dtypes", nargs="+", choices=_TABLE_DTYPES, default=_TABLE_DTYPES, help="one export each")
    add("--export-only", action="store_true", help="export the latest checkpoint and exit")
    return parser


def launch(module: str, strategy: str, flags: list[str], *launcher_flags: str) -> None:
    """Runs `module` on a local cluster with this process's flags and `flags`, and exits if the job fails."""
    launcher = f"-m tfdist_ext run {_LOCAL_TASKS[strategy]} --max-restarts 1".split()
    task = [sys.executable, "-m", module, *sys.argv[1:], *flags]
    if status := subprocess.call([sys.executable, *launcher, *launcher_flags, "--", *task]):
        sys.exit(status)


def run(
    job: Callable[[argparse.Namespace], None], parser: argparse.ArgumentParser, options: argparse.Namespace
) -> None:
    """Checks the common flags and calls `job`. An error that the user can fix ends the process with one message."""
    if options.kill_at_step and options.kill_at_step < options.save_every:
        parser.error("--kill-at-step must be at least --save-every, or there is no checkpoint to resume from")
    # Keras warns at the end of every dataset whose length it does not know.
    warnings.filterwarnings("ignore", "Your input ran out of data")
    try:
        job(options)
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
