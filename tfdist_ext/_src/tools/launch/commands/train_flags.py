"""The flags that `tfdist-ext train` adds to those of `run`."""

from __future__ import annotations

import argparse
import math
import re

from tfdist_ext._src.parameter_server.update_policies.policies import (
    Asynchronous,
    BoundedStaleness,
    Synchronous,
)
from tfdist_ext._src.synchronous.pacing import request as share_requests
from tfdist_ext._src.tools.scripts.request import Policy

_SECONDS = {"s": 1, "m": 60, "h": 3600}


def add_flags(parser: argparse.ArgumentParser) -> None:
    """Adds the flags, and the script with its arguments."""
    add = parser.add_argument_group("script options").add_argument
    add(
        "-m", dest="module", action="store_true", help="run a module instead of a script, as `python -m` does"
    )
    add(
        "--seed",
        type=seed,
        metavar="N",
        help="random seed, as if the script began with keras.utils.set_random_seed(N) (default: random)",
    )
    add("--checkpoints", metavar="DIR", help="save every fit in this directory or URL, and resume from it")
    add(
        "--checkpoint-every",
        type=interval,
        metavar="N",
        help="steps between checkpoints, or a time such as 90s, 10m or 1h (default: 10s to 5m, by their cost)",
    )
    add(
        "--incremental",
        action="store_true",
        help="with --checkpoints, save only the changed rows of large variables",
    )
    add(
        "--shard-optimizer",
        action="store_true",
        help="shard the optimizer's state across synchronous workers",
    )
    add(
        "--shard-weights",
        action="store_true",
        help="shard the weights and the optimizer's state across the workers; with --ps, shard large variables "
        "across the servers",
    )
    add(
        "--shard-tables",
        action="store_true",
        help="shard embedding tables of 1 MiB or more by rows across the workers or parameter servers",
    )
    add(
        "--shares",
        type=shares,
        help="how synchronous workers divide each batch: auto (by their speed; the default for CPUs on several "
        "hosts), even, or a weight for each worker, such as 3,3,1",
    )
    add(
        "--update-policy",
        type=update_policy,
        metavar="POLICY",
        help="with --ps: synchronous[:BACKUP_WORKERS] (the default, with none; equals one device), "
        "bounded-staleness[:STEPS] (4 steps if omitted) or asynchronous",
    )
    add(
        "--requeue-dropped",
        action="store_true",
        help="has no effect: no policy of this command skips examples",
    )
    add(
        "--no-match-single-device",
        action="store_true",
        help="use per-replica batch normalization statistics and sum repeated embedding IDs; faster, but "
        "changes results",
    )
    add("--no-tpu", action="store_true", help="train on the CPUs of a host that has a TPU")
    add(
        "--no-turns",
        action="store_true",
        help="run the code outside fit, evaluate and predict on all workers at once, instead of on the leader "
        "first; every worker then writes the script's files",
    )
    # The seed that the local launcher drew for its tasks.
    add("--drawn-seed", type=seed, help=argparse.SUPPRESS)
    parser.add_argument("command", nargs=argparse.REMAINDER, help=argparse.SUPPRESS)


def seed(text: str) -> int:
    """Parses a seed that NumPy accepts, or one that an earlier run generated."""
    if not (text.isdecimal() and int(text) < 2**33):
        raise argparse.ArgumentTypeError(f"must be an integer from 0 to {2**33 - 1}; received {text!r}")
    return int(text)


def interval(text: str) -> tuple[int | None, float | None]:
    """Parses an interval into steps and seconds, of which one is None.

    Example:
        >>> interval("500"), interval("1.5m")
        ((500, None), (None, 90.0))
    """
    if text.isdecimal() and int(text):
        return int(text), None
    if (found := re.fullmatch(r"(\d+\.?\d*)([smh])", text)) and 0 < float(found[1]) < math.inf:
        return None, float(found[1]) * _SECONDS[found[2]]
    raise argparse.ArgumentTypeError(
        f"must be a positive number of steps, or a time such as 90s, 10m or 1h; received {text!r}"
    )


def shares(text: str) -> str | tuple[int, ...] | None:
    """Parses the value of `--shares`."""
    is_list = re.fullmatch(r" *[0-9]{1,9}( *, *[0-9]{1,9})* *", text)
    try:
        return share_requests.checked(list(map(int, text.split(","))) if is_list else text)
    except ValueError as error:
        raise argparse.ArgumentTypeError(str(error)) from None


def update_policy(text: str) -> Policy:
    """Parses the name of a policy, with its main argument after a colon.

    Example:
        >>> update_policy("synchronous:1")
        Synchronous(num_backup_workers=1, max_staleness=0, divide_batch=True)
    """
    match text.replace("_", "-").lower().split(":"):
        case ["asynchronous"]:
            return Asynchronous()
        case ["bounded-staleness"]:
            return BoundedStaleness()
        case ["bounded-staleness", steps] if steps.isdecimal():
            return BoundedStaleness(int(steps))
        case ["synchronous"]:
            return Synchronous(divide_batch=True)
        case ["synchronous", backups] if backups.isdecimal():
            return Synchronous(int(backups), divide_batch=True)
    raise argparse.ArgumentTypeError(
        f"must be asynchronous, bounded-staleness[:STEPS] or synchronous[:BACKUP_WORKERS]; received {text!r}"
    )
