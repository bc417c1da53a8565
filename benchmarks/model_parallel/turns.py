"""Reports the steps of one process to the benchmark. It imports no framework."""

from __future__ import annotations

import json
import pathlib
import sys
import time
from collections.abc import Mapping

from benchmarks.scaling.workloads import PREFIX


def _resident_bytes(field: str) -> int:
    return 1024 * int(pathlib.Path("/proc/self/status").read_text().split(f"{field}:")[1].split()[0])


class Turns:
    """Measures time, and the memory that is added after its creation."""

    def __init__(self) -> None:
        self._idle_bytes, self._started = _resident_bytes("VmRSS"), time.perf_counter()

    def report(self, figures: Mapping[str, float]) -> None:
        """Reports a step, and pauses until the benchmark requests the next one."""
        seconds, peak = time.perf_counter() - self._started, _resident_bytes("VmHWM") - self._idle_bytes
        print(PREFIX + json.dumps({"seconds": seconds, "peak_bytes": peak, **figures}), flush=True)
        if not sys.stdin.readline():
            sys.exit()
        self._started = time.perf_counter()
