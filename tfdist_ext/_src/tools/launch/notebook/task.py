"""The program of each task of `notebook_launcher`."""

from __future__ import annotations

import pathlib
import sys

from tfdist_ext._src.cluster.discovery.resolver import resolve
from tfdist_ext._src.tools.launch.jobs import lone_training
from tfdist_ext._src.tools.launch.notebook import failures, transfer

# The package itself may be importable only through the caller's `sys.path`.
_PROGRAM = f"import sys; sys.path[:] = sys.argv[2:]; import {__name__} as task; task.main(sys.argv[1])"

is_this_process = False


def command(directory: pathlib.Path) -> list[str]:
    """Returns the command that runs the call in a directory."""
    return [sys.executable, "-c", _PROGRAM, str(directory), *map(str, sys.path)]


def main(path: str) -> None:
    """Calls the function, and writes its result or its error."""
    global is_this_process
    is_this_process = True
    del sys.argv[1:]
    directory, cluster = pathlib.Path(path), resolve()
    strategy = "ParameterServerStrategy" if "ps" in cluster.jobs else "MultiWorkerMirroredStrategy"
    lone_training.watch_leader(
        f"the function creates no multi-worker strategy. Create `tfdist_ext.{strategy}()` in the function, and build "
        "the model in its scope."
    )
    try:
        transfer.run_call(directory, is_leader=cluster.is_chief)
    except Exception:
        failures.record_uncaught(directory, str(cluster.task))
        raise  # The strategies notify the other tasks of an uncaught error.
