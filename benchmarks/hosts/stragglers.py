"""Times the update policies of `tfdist-ext train --ps 1` on four workers that are uneven or stall."""

from __future__ import annotations

import argparse
import contextlib
import os
import pathlib
import secrets
import sys
import tempfile
from collections.abc import Sequence

from benchmarks.scaling.tasks import Task
from tfdist_ext.testing import lab

BATCH_SIZE, NUM_BATCHES, EPOCHS, EXAMPLE_SECONDS, STALL_ROUNDS = 64, 60, 3, 0.005, 20
SLOWDOWNS = {"equal": (1, 1, 1, 1), "one slow": (1, 3, 1, 1), "stalls": (1, 1, 1, 1), "alone": (0,)}
_CASES = {
    "synchronous": ("equal", "one slow", "stalls"),
    "synchronous:1": ("equal", "stalls"),
    "bounded-staleness": ("equal", "one slow"),
    "asynchronous": ("equal", "one slow"),
}
_ROLES = [("chief", 0), ("ps", 0), *(("worker", index) for index in range(4))]
_SCRIPT = pathlib.Path(__file__).with_name("stragglers_script.py")


def _command(folder: str, *arguments: str) -> list[str]:
    pathlib.Path(folder, "pace").write_text("0 0")
    return ["env", "-C", folder, f"PYTHONPATH={_SCRIPT.parents[2]}", sys.executable, *arguments]


def _run(hosts: Sequence[lab.Host], policy: str, port: int) -> list[dict[str, float]]:
    cluster: dict[str, list[str]] = {}
    for (role, _), host in zip(_ROLES, hosts, strict=True):
        cluster.setdefault(role, []).append(f"{host.address}:{port}")
    with contextlib.ExitStack() as stack:
        folders = [stack.enter_context(tempfile.TemporaryDirectory()) for _ in _ROLES]
        train = ["-m", "tfdist_ext", "train", "--update-policy", policy, str(_SCRIPT)]
        train += [os.pathsep.join(folders[2:]), *_CASES[policy]]
        variables = {"TFDIST_EXT_CLUSTER_SECRET": secrets.token_hex(16)}
        chief, *_ = [
            Task(
                stack,
                host.command(_command(folder, *train)),
                {"cluster": cluster, "task": {"type": role, "index": index}},
                variables,
            )
            for (role, index), host, folder in zip(_ROLES, hosts, folders, strict=True)
        ]
        return [chief.result() for _ in _CASES[policy]]


def compare_policies(options: argparse.Namespace) -> None:
    """Prints a row for each policy and case. A worker's own rate is that of its sleeps alone."""
    with contextlib.ExitStack() as stack:
        folder = stack.enter_context(tempfile.TemporaryDirectory())
        alone = Task(stack, _command(folder, str(_SCRIPT), folder, "alone")).result()["loss"]
    print(
        "| policy | workers | examples/s | over the sum of the workers' rates | loss over that of plain Keras |"
    )
    print("|---" * 5 + "|")
    rates = {}
    with lab.Lab(len(_ROLES)) as network:
        for port, (policy, cases) in enumerate(_CASES.items(), 2222):
            for case, result in zip(cases, _run(network.hosts, policy, port), strict=True):
                rates[policy, case] = result["rate"]
                best = sum(1 / (EXAMPLE_SECONDS * slowdown) for slowdown in SLOWDOWNS[case])
                cells = f"{result['rate']:.0f} | {result['rate'] / best:.2f} | {result['loss'] / alone:.5f}"
                print(f"| `{policy}` | {case} | {cells} |", flush=True)
    gain = rates["synchronous:1", "stalls"] / rates["synchronous", "stalls"]
    print(f"\nWith stalls, `synchronous:1` is {gain:.2f} times as fast as `synchronous`.")
