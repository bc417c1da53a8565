"""`tfdist-ext top`: what does my run do now?"""

from __future__ import annotations

import argparse
import sys
import time
from collections.abc import Sequence

from tfdist_ext._src.cluster.run_records.recording.files import Follower
from tfdist_ext._src.cluster.run_records.recording.windows import Record


def main(argv: Sequence[str]) -> int:
    """Runs the subcommand.

    Args:
        argv: Its flags.

    Returns:
        The exit code.
    """
    parser = _parser()
    arguments = parser.parse_args(list(argv))
    # Imported here, so that `--help` does not wait for them.
    from rich.console import Console
    from rich.live import Live

    from tfdist_ext._src.tools.diagnostics.report.live import latest, screen

    follower = Follower(arguments.directory)
    records: list[Record] = []

    def now():
        """Returns what there is to see."""
        nonlocal records
        seconds = time.time()
        records = latest([*records, *follower.new()], seconds)
        return screen(records, seconds)

    try:
        if arguments.once:
            Console().print(now())
            return 0
        with Live(now(), auto_refresh=False) as live:
            while True:
                time.sleep(arguments.every_seconds)
                live.update(now(), refresh=True)
    except (OSError, ValueError) as error:
        sys.stderr.write(f"tfdist-ext top: {error}\n")
        return 1
    except KeyboardInterrupt:
        return 0


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="tfdist-ext top",
        description="Shows the throughput, time breakdown and status of each task of a recorded run.",
        epilog="DIR is the directory passed to `tfdist-ext run --report` or `RunRecorder`. Press Ctrl-C to exit.",
        allow_abbrev=False,
    )
    add = parser.add_argument
    add("directory", metavar="DIR", help="run directory")
    add("--once", action="store_true", help="print once and exit")
    add("--every-seconds", type=float, default=1.0, metavar="S", help="seconds between refreshes (default 1)")
    return parser
