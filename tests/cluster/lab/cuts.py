"""What if the network between two hosts is cut, where, for how long, and in the middle of what?

`python -m tests.cluster.lab.cuts` tries all of it, which takes the better part of an hour, and prints a table.
"""

from __future__ import annotations

import argparse
import collections
import concurrent.futures
import dataclasses
import itertools
import re
import sys
import tempfile
import time

from tests.cluster.lab.job import EPOCHS, PHASES
from tests.cluster.lab.tasks import start_cluster
from tests.support import preloaded
from tfdist_ext.testing import lab

SECONDS = (2, 10, 30, 120)
DIRECTIONS = ("both", "in", "out")
KINDS = {
    "synchronous": ({"worker:0": 0, "worker:1": 1}, "worker:0"),
    "parameter servers": ({"chief:0": 0, "worker:0": 0, "worker:1": 1, "ps:0": 1}, "chief:0"),
    "protected parameter servers": ({"chief:0": 0, "worker:0": 0, "worker:1": 1, "ps:0": 1}, "chief:0"),
}
ERROR = re.compile(r"^(?:tfdist_ext\.errors\.)?(\w+Error: .*)|ends with (exit code \d+: .*)")


@dataclasses.dataclass(frozen=True)
class Cut:
    """One cut.

    Attributes:
        kind: Of the job.
        phase: In the middle of what.
        seconds: How long.
        direction: `"both"`, or what comes to the second host (`"in"`), or what leaves it (`"out"`).
    """

    kind: str
    phase: str
    seconds: float
    direction: str


@dataclasses.dataclass(frozen=True)
class Outcome:
    """What it led to.

    Attributes:
        codes: Exit codes of each task, one a start.
        said: The last error of each task that had one.
        counts: How often rows were applied.
        seconds: From the cut to the end.
    """

    codes: dict[str, list[int]]
    said: dict[str, str]
    counts: str
    seconds: float

    @property
    def is_right(self) -> bool:
        """Whether each row was applied once an epoch."""
        return self.counts == f"{float(EPOCHS)}"


def happen(cut: Cut) -> Outcome:
    """Runs a job, and cuts the link of its second host."""
    places, leader = KINDS[cut.kind]
    with lab.Lab(2) as hosts, tempfile.TemporaryDirectory() as directory:
        here = {task: hosts.hosts[number] for task, number in places.items()}
        tasks = start_cluster(
            here, ["-m", "tests.cluster.lab.job", directory], most_restarts=9,
            TFDIST_EXT_START_TIMEOUT_SECONDS="300", TF_NUM_INTRAOP_THREADS="1",
            TFDIST_EXT_TRUSTED_NETWORK=str(int(cut.kind == "parameter servers")),
        )  # fmt: skip
        try:
            tasks[leader].wait_for(f"at {cut.phase}", 240.0)
            there, began = hosts.hosts[1], time.monotonic()
            there.unplug() if cut.direction == "both" else there.cut(cut.direction)
            time.sleep(cut.seconds)
            there.plug() if cut.direction == "both" else there.heal()
            for task in tasks.values():
                task.wait(400.0)
            seconds = time.monotonic() - began
            counts = tasks[leader].wait_for("each row was applied", 1.0)
        finally:
            for task in tasks.values():
                task.close()
    said = {name: found for name, task in tasks.items() if (found := last_error(task.lines))}
    codes = {name: task.codes for name, task in tasks.items()}
    return Outcome(codes, said, counts.removeprefix("each row was applied ").removesuffix(" times"), seconds)


def last_error(lines: list[str]) -> str | None:
    """Returns the last error that a task named, or why it ended."""
    found = [match for line in lines if (match := ERROR.search(line))]
    return None if not found else found[-1][1] or found[-1][2]


def table(outcomes: dict[Cut, Outcome]) -> str:
    """Returns the outcomes as Markdown, those that are alike in one row."""
    alike = collections.defaultdict(list)
    for cut, outcome in outcomes.items():
        alike[cut.kind, cut.seconds, in_words(outcome), outcome.counts].append(cut)
    rows = [
        "| job | cut for | in the middle of | direction | what the tasks do | each row applied |",
        "|" + "---|" * 6,
    ]
    for (kind, seconds, words, counts), cuts in alike.items():
        phases = ", ".join(dict.fromkeys(cut.phase for cut in cuts))
        directions = ", ".join(dict.fromkeys(cut.direction for cut in cuts))
        rows.append(f"| {kind} | {seconds:g} s | {phases} | {directions} | {words} | {counts} times |")
    return "\n".join(rows)


def in_words(outcome: Outcome) -> str:
    """Says which tasks ended before the job did, and with what."""
    by_error = collections.defaultdict(list)
    for task, codes in outcome.codes.items():
        if len(codes) > 1:
            by_error[outcome.said.get(task, "no word").partition(":")[0]].append(task)
    if not by_error:
        return "wait, and go on"
    ended = "; ".join(f"{', '.join(tasks)}: {error}" for error, tasks in by_error.items())
    return f"{ended}; started again, they go on from the last checkpoint"


def main() -> int:
    """Parses the flags, and tries what they name."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--kinds", nargs="*", default=list(KINDS), choices=KINDS)
    parser.add_argument("--phases", nargs="*", default=list(PHASES), choices=PHASES)
    parser.add_argument("--seconds", nargs="*", type=float, default=list(SECONDS))
    parser.add_argument("--directions", nargs="*", default=list(DIRECTIONS), choices=DIRECTIONS)
    parser.add_argument(
        "--at-once", type=int, default=4, metavar="N", help="cuts at the same time (%(default)s)"
    )
    arguments = parser.parse_args()
    cuts = [
        Cut(*one)
        for one in itertools.product(
            arguments.kinds, arguments.phases, arguments.seconds, arguments.directions
        )
    ]
    # The longest first, so that none is left alone at the end.
    cuts.sort(key=lambda cut: -cut.seconds)
    outcomes = {}
    with preloaded.everywhere(), concurrent.futures.ThreadPoolExecutor(arguments.at_once) as pool:
        running = {pool.submit(happen, cut): cut for cut in cuts}
        for done in concurrent.futures.as_completed(running):
            cut = running[done]
            if done.exception() is not None:
                sys.stdout.write(f"{cut}: {done.exception()}\n")
                continue
            outcomes[cut] = done.result()
            sys.stdout.write(f"{cut}: {outcomes[cut]}\n")
            sys.stdout.flush()
    sys.stdout.write(table({cut: outcomes[cut] for cut in sorted(outcomes, key=cuts.index)}) + "\n")
    return 0 if len(outcomes) == len(cuts) and all(outcome.is_right for outcome in outcomes.values()) else 1


if __name__ == "__main__":
    sys.exit(main())
