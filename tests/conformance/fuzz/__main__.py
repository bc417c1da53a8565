"""Draws programs, compares, and prints what differs as scripts.

Usage: `python -m tests.conformance.fuzz --seconds 300 --seed 1`.
"""

import argparse
import dataclasses
import json
import os
import sys
import time

from tests.conformance.fuzz import script
from tests.conformance.fuzz.running import Runner
from tests.conformance.fuzz.searching import Search

STRATEGIES = ("mirrored", "servers", "workers")


def main(arguments=None):
    parser = argparse.ArgumentParser(prog="python -m tests.conformance.fuzz", description=__doc__)
    parser.add_argument(
        "--seconds", type=float, default=300.0, help="how long to draw programs, for each seed"
    )
    parser.add_argument("--seed", type=int, nargs="+", default=[0], help="which programs are drawn")
    parser.add_argument("--strategies", nargs="+", choices=STRATEGIES, default=STRATEGIES)
    parser.add_argument(
        "--shrink-seconds", type=float, default=90.0, help="how long to shrink one difference"
    )
    parser.add_argument("--log", help="file to which a line of JSON is added for each program")
    options = parser.parse_args(arguments)
    with Runner() as runner, open(options.log or os.devnull, "a") as log:
        # The processes go on from seed to seed: to start them takes longer than many programs.
        findings = [_search(runner, seed, options, log) for seed in options.seed]
    return 1 if sum(findings) else 0


def _search(runner, seed, options, log):
    """Tries programs of one seed, prints and logs, and returns how many differ."""
    start = time.monotonic()

    def write(**line):
        log.write(json.dumps({"seed": seed, "seconds": round(time.monotonic() - start, 1), **line}) + "\n")
        log.flush()

    def note(program, verdict):
        write(verdict=verdict.kind, text=verdict.text, program=dataclasses.asdict(program))

    search = Search(runner.verdict, seed, options.seconds, options.strategies, options.shrink_seconds, note)
    search.run()
    for program, verdict in search.findings:
        print("=" * 100)
        print(f"{verdict.kind}: {verdict.text}\n{program}\n")
        print(script.script_of(program, f"Seed {seed}: {verdict.kind}."))
    summary = {"strategies": list(options.strategies), "findings": len(search.findings), **search.counts}
    print(f"seed {seed}: {json.dumps(summary)}", flush=True)
    write(**summary)
    return len(search.findings)


if __name__ == "__main__":
    sys.exit(main())
