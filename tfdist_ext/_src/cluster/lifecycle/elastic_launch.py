"""Exchanges the settings of an elastic job between its launcher and its tasks.

The launcher passes the allowed number of workers in the environment. Only the strategy knows whether the workers can
regroup in place, so it writes its recovery mode to a file that the launcher reads when a task exits. At the end of the
program, a worker replaces the mode with "finished" and the names of the workers that trained last, the leader first.
A worker of a fixed job that can be replaced writes "replace" and what its replacement must know.
"""

from __future__ import annotations

import contextlib
import json
import os
import pathlib
import re
import time
from collections.abc import Mapping, Sequence
from typing import Any

from absl import logging

from tfdist_ext._src.base import process_exit
from tfdist_ext._src.cluster import environment

REGROUP = "regroup"
RESTART = "restart"
FINISHED = "finished"
REPLACE = "replace"
START_FILE = "started"
# A worker that becomes the leader writes this to standard output, so that the launcher switches at the right byte.
LEADER_MARK = b"\x1b]tfdist-ext;leader\x07"
_RANGE = re.compile(r"(\d+):(\d+)", re.ASCII)


def parse_range(text: str, name: str) -> tuple[int, int]:
    """Parses `"MIN:MAX"`.

    Args:
        text: The value.
        name: The flag or variable that it came from.

    Raises:
        ValueError: The value is not a range of positive integers.

    Example:
        >>> parse_range("2:4", "--elastic")
        (2, 4)
    """
    found = _RANGE.fullmatch(text.strip())
    if found is None or not 1 <= int(found[1]) <= int(found[2]):
        raise ValueError(f"{name} must be MIN:MAX with 1 <= MIN <= MAX, such as 2:4; received {text!r}.")
    return int(found[1]), int(found[2])


def requested() -> tuple[int, int] | None:
    """Returns the launcher's `min_workers` and `max_workers`, or None if the job is not elastic.

    TF_CONFIG may list more than `max_workers` workers; the excess are spares.

    Raises:
        ValueError: TFDIST_EXT_ELASTIC is invalid.
    """
    text = (environment.variable(environment.ELASTIC) or "").strip()
    return parse_range(text, environment.ELASTIC) if text else None


def started_at() -> float:
    """Returns when the launcher started, in Unix seconds; without a launcher, the present time."""
    if path := environment.variable(environment.ELASTIC_MODE_FILE):
        with contextlib.suppress(OSError, ValueError):
            return float(pathlib.Path(path).with_name(START_FILE).read_text())
    return time.time()


def announce(mode: str) -> None:
    """Reports the recovery mode to the launcher, if there is one.

    Args:
        mode: `"regroup"` if the other workers continue after a failure, `"restart"` if they exit.

    Raises:
        ValueError: The mode is unknown.
    """
    if mode not in (REGROUP, RESTART):
        raise ValueError(f"Argument `mode` must be {REGROUP!r} or {RESTART!r}; received {mode!r}.")
    _write(mode)


def announce_end(members: Sequence[str]) -> None:
    """Reports that this worker's program has ended, and which workers trained last, the leader first."""
    _write(" ".join([FINISHED, *members]))


def announce_leadership() -> None:
    """Reports that this worker now leads, if the launcher shows only the leader's output."""
    if environment.variable(environment.FOLLOWS_LEADER):
        take_over_output()


def take_over_output() -> None:
    """Makes the launcher show this worker's output from here on, in place of the leader's."""
    process_exit.flush_output()
    with contextlib.suppress(OSError):
        os.write(1, LEADER_MARK)


def announce_place(place: Mapping[str, Any]) -> None:
    """Reports that this worker can be replaced, with what `replaced` returns in the replacement."""
    _write(f"{REPLACE} {json.dumps(place)}")


def place_in(announcement: str) -> dict[str, Any] | None:
    """Returns the argument of `announce_place`, or None for another announcement."""
    mode, _, text = announcement.partition(" ")
    return json.loads(text) if mode == REPLACE else None


def replaced() -> dict[str, Any] | None:
    """Returns the place of the worker that this process replaces, or None."""
    return place_in(environment.variable(environment.REPLACEMENT) or "")


def _write(text: str) -> None:
    path = environment.variable(environment.ELASTIC_MODE_FILE)
    if not path:
        return
    try:
        # The launcher reads the file whenever another task exits.
        temporary = pathlib.Path(f"{path}.tmp")
        temporary.write_text(text, encoding="ascii")
        temporary.replace(path)
    except OSError as error:
        logging.warning("Cannot report the recovery mode to the launcher: %s.", error)


def announced(path: pathlib.Path) -> str | None:
    """Returns what a task wrote to `path`, or None if it has not created its strategy yet."""
    try:
        mode = path.read_text(encoding="ascii", errors="replace")
    except OSError:
        return None
    return mode if mode.partition(" ")[0] in (REGROUP, RESTART, FINISHED, REPLACE) else None
