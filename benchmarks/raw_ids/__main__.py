"""Compares the step of `DynamicEmbedding` with that of `ShardedEmbedding`, and measures the memory of its map.

    python -m benchmarks.raw_ids [--runs one workers servers] [--torch-python PYTHON]

Within a job, the models take turns. `--torch-python` adds TorchRec's managed collisions beside its fixed tables.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
from collections.abc import Mapping, Sequence

from benchmarks.raw_ids.workload import SIZES
from benchmarks.scaling.runs import variables
from benchmarks.scaling.workloads import PREFIX

_RUNS = {
    "one": ("One process", ""),
    "workers": ("2 synchronous workers", "--workers 2"),
    "servers": ("1 parameter server, 2 asynchronous workers", "--chief --workers 2 --ps 1"),
}
_TIMEOUT_SECONDS = 1800


def _result(command: Sequence[str], settings: Mapping[str, str]) -> dict[str, float]:
    environment = {**os.environ, **settings, "GLOO_SOCKET_IFNAME": "lo"}
    done = subprocess.run(command, capture_output=True, text=True, timeout=_TIMEOUT_SECONDS, env=environment)
    if done.returncode:
        raise RuntimeError(f"`{' '.join(command)}` failed:\n{done.stderr[-3000:]}")
    return json.loads(done.stdout.partition(PREFIX)[2].splitlines()[0])


def _print_rows(title: str, command: Sequence[str]) -> None:
    sizes = [f"{count}:{rows}" for count, rows in SIZES]
    seconds = _result([*command, *sizes], variables("ranking", num_cores=1, is_tuned=True))
    for (count, rows), size in zip(SIZES, sizes, strict=True):
        fixed, dynamic = (1e3 * seconds[f"{kind} {size}"] for kind in ("fixed", "dynamic"))
        print(
            f"| {title} | {count} of {rows:,} | {fixed:.1f} | {dynamic:.1f} | {dynamic / fixed:.2f} |",
            flush=True,
        )


def main() -> None:
    """Prints a table of step times, and the memory of the map."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--runs", nargs="*", choices=_RUNS, default=list(_RUNS))
    parser.add_argument("--torch-python", help="an interpreter with TorchRec")
    options = parser.parse_args()
    print("| run | tables and rows | fixed, ms | raw IDs, ms | ratio |\n|---|---|---|---|---|")
    one_core = ["taskset", "-c", str(min(os.sched_getaffinity(0)))]
    for title, flags in (_RUNS[name] for name in options.runs):
        launcher = [sys.executable, "-m", "tfdist_ext", "run", *flags.split(), "--"]
        _print_rows(
            title, [*(launcher if flags else one_core), sys.executable, "-m", "benchmarks.raw_ids.keras_task"]
        )
    if options.torch_python:
        _print_rows(
            "TorchRec, one process", [*one_core, options.torch_python, "-m", "benchmarks.raw_ids.torch_task"]
        )
    # The allocator of oneDNN would keep the temporary buffers of a rebuild.
    memory = _result([sys.executable, "-m", "benchmarks.raw_ids.memory_task"], {"TF_ENABLE_ONEDNN_OPTS": "0"})
    for capacity, num_bytes in memory.items():
        print(f"The map of {int(capacity):,} rows has {num_bytes:.1f} allocated bytes per ID.")


if __name__ == "__main__":
    main()
