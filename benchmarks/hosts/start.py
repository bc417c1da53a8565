"""Measures how long `tfdist-ext run --hosts` takes to check its hosts, start a command on them and finish.

The hosts are network namespaces with a real sshd, which need root. They share this machine's cores, so the table also
has the time of plain `ssh` to all hosts at once, and the CPU time on the launcher's host.
"""

from __future__ import annotations

import argparse
import resource
import statistics
import subprocess
import sys
import time
from collections.abc import Sequence

from tests.support import ssh_lab

_TIMEOUT_SECONDS = 300.0
_NUM_FILES = 500
_PLAIN = 'python=$1; shift; for host; do ssh "$host" "$python" -c pass & done; wait'


def _measure(lab: ssh_lab.SshLab, command: Sequence[str], directory: str = ".") -> tuple[float, float]:
    """Returns the seconds that a command takes on the first host, and the CPU seconds that it uses there."""
    started, used = time.perf_counter(), sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2])
    process = lab.start(
        lab.hosts[0].name, command, directory, stdin=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True
    )
    errors = process.communicate(timeout=_TIMEOUT_SECONDS)[1]
    if process.returncode:
        raise RuntimeError(errors)
    return time.perf_counter() - started, sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2]) - used


def measure(options: argparse.Namespace) -> None:
    """Prints the medians for each number of hosts, and their ratios to the first."""
    counts = [shape.num_hosts for shape in options.shapes]
    rows: dict[int, list[tuple[float, ...]]] = {count: [] for count in counts}
    with ssh_lab.SshLab(1 + max(rows)) as lab:
        (project := lab.disk(lab.hosts[0].name) / "project").mkdir()
        for number in range(_NUM_FILES):
            (project / f"{number}.py").write_text(f"NUMBER = {number}\n" * 1000)
        for _ in range(options.rounds):
            for count, times in rows.items():
                names = [host.name for host in lab.hosts[1 : 1 + count]]
                ours = _measure(lab, ["tfdist-ext", "run", "--hosts", ",".join(names), "--", "true"])
                plain = _measure(lab, ["sh", "-c", _PLAIN, "sh", sys.executable, *names])
                copying = ["tfdist-ext", "run", "--hosts", ",".join(names), "--copy", "--", "true"]
                _measure(lab, copying, "project")  # Sends the files.
                times.append((*ours, plain[0], _measure(lab, copying, "project")[0]))
    medians = {
        count: [statistics.median(column) for column in zip(*times, strict=True)]
        for count, times in rows.items()
    }
    print(
        "| Hosts | Launcher, s | CPU time on its host, s | Plain `ssh HOST python`, s | With `--copy`, s |"
        "\n|---|---|---|---|---|"
    )
    for count, row in medians.items():
        cells = [
            f"{one:.2f} ({one / first:.1f}x)" for one, first in zip(row, medians[counts[0]], strict=True)
        ]
        print(f"| {count} | {' | '.join(cells)} |")
