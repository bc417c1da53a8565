"""Prints for each program whether it equals its single-device run, and whether it is data-parallel.

"unchecked" is data-parallel too, but the step check was skipped.
"""

import argparse
import collections
import pathlib
import sys
import time

from tests.conformance.papers import catalog, running

# Names without spaces, for the command line.
LAYOUTS = {layout.split()[0]: layout for layout in catalog.LAYOUTS}


def verdict_of(results: list[dict], expected: dict) -> tuple[str, str]:
    for result in results:
        if "error" in result:
            return "RAISES", result["error"]
    for result in results:
        if text := running.difference(result["values"], expected):
            return "WRONG", text
    return "RIGHT", ""


def plan_of(result: dict) -> tuple[str, str]:
    if result["serial"]:
        return "serial", result["serial"][0]
    if result.get("unchecked"):
        return "unchecked", result["unchecked"][0]
    return "parallel" if "train_step" in result["planned"] else "unplanned", ""


def report(runner: running.Runner, layout: str, names: list[str], tracebacks: bool) -> bool:
    """Prints the lines of one layout, and returns whether all programs are right."""
    print(f"== {layout}")
    totals, start = collections.Counter(), time.monotonic()
    for name in names:
        expected, results = runner.reference(name), runner.run(name, layout)
        columns = verdict_of(results, expected), plan_of(results[0])
        totals.update(word for word, _ in columns)
        texts = [f"{word} ({detail})" if detail else word for word, detail in columns]
        print(f"{name:22}", *texts, sep="  ", flush=True)
        if tracebacks:
            print(*(result.get("traceback", "") for result in results), sep="", end="")
    counts = [
        f"{totals[word]} {word}"
        for word in ("RIGHT", "WRONG", "RAISES", "parallel", "unchecked", "serial", "unplanned")
    ]
    print(f"{layout}: {', '.join(counts)} of {len(names)} in {time.monotonic() - start:.0f} s", flush=True)
    return totals["RIGHT"] == len(names)


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.conformance.papers", description=__doc__)
    parser.add_argument("names", nargs="*", help="programs to run (default: all)")
    parser.add_argument(
        "--layouts", nargs="+", default=[], help=f"any of {', '.join(LAYOUTS)} (default: all)"
    )
    parser.add_argument(
        "--cache", type=pathlib.Path, metavar="DIR", help="keep single-device references there"
    )
    parser.add_argument("--tracebacks", action="store_true", help="print the traceback of each error")
    arguments = parser.parse_args()
    # `--layouts` also consumes the names that follow it.
    layouts = [LAYOUTS[word] for word in arguments.layouts if word in LAYOUTS] or catalog.LAYOUTS
    names = arguments.names + [word for word in arguments.layouts if word not in LAYOUTS]
    if unknown := [name for name in names if name not in catalog.PROGRAMS]:
        parser.error(f"no such program or layout: {', '.join(unknown)}")
    with running.runner(arguments.cache) as runner:
        passed = [
            report(runner, layout, names or list(catalog.PROGRAMS), arguments.tracebacks)
            for layout in layouts
        ]
    return 0 if all(passed) else 1


if __name__ == "__main__":
    sys.exit(main())
