"""Lets a liveness probe detect that this process is frozen.

The file that TFDIST_EXT_LIVENESS_FILE names holds one line, with the process and descriptor that have it open. `PROBE`
appends a second line, and a thread removes it. The probe fails only if its last line is still there and no thread of
the process is runnable, so a long computation that holds the interpreter lock passes. It also passes while no process
has the file open, for example between two programs of one command. It uses no clock, and only builtins of `sh`.
"""

from __future__ import annotations

import os
import time

from absl import logging

from tfdist_ext._src.base.daemon_threads import DaemonThread
from tfdist_ext._src.cluster import environment

# Half of Kubernetes' shortest probe period.
_PERIOD_SECONDS = 0.5

PROBE = "; ".join(
    (
        f"file=${environment.LIVENESS_FILE}",
        '[ -s "$file" ] || exit 0',
        '{ read -r pid fd; read -r unanswered; } < "$file"',
        '[ "/proc/$pid/fd/$fd" -ef "$file" ] || exit 0',
        '[ -n "$unanswered" ] || { echo probe >> "$file"; exit 0; }',
        'for thread in /proc/"$pid"/task/*/stat',
        'do read -r state < "$thread"',
        'case $state in *") R "*) exit 0;; esac',
        "done",
        'echo "Process $pid is frozen."',
        "exit 1",
    )
)


def start() -> None:
    """Answers `PROBE` from now on, if the environment names a file."""
    if path := environment.variable(environment.LIVENESS_FILE):
        DaemonThread(target=_answer, name="tfdist_ext-liveness", args=(path,)).start()


def _answer(path: str) -> None:
    try:
        with open(path, "ab", buffering=0) as file:
            # Child processes inherit the variable. The first process answers until it ends.
            os.lockf(file.fileno(), os.F_LOCK, 0)
            line = f"{os.getpid()} {file.fileno()}\n".encode()
            file.truncate(0)
            file.write(line)
            while True:
                time.sleep(_PERIOD_SECONDS)
                file.truncate(len(line))
    except OSError as error:
        logging.warning(
            "Cannot write %s: %s. Training is not affected, but this task will not be replaced if it freezes.",
            environment.LIVENESS_FILE,
            error,
        )
