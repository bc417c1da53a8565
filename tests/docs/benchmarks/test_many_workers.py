"""Real processes form a group, run collectives and regroup after a kill, with bounded traffic."""

import json
import math
import subprocess
import sys

import pytest

pytestmark = pytest.mark.processes
CASES = [(16, "--kill 0"), (16, "--kill 9 --secret"), (256, "--kill 0")]


@pytest.mark.full
@pytest.mark.parametrize(
    ("size", "options"), [*CASES[:1], *(pytest.param(*one, marks=pytest.mark.full) for one in CASES[1:])]
)
def test_traffic_of_a_worker(tmp_path, size, options):
    path = tmp_path / "rows.json"
    command = [sys.executable, "-m", "benchmarks.many_workers", "--workers", str(size), *options.split()]
    done = subprocess.run([*command, "--json", str(path)], capture_output=True, text=True, timeout=900)
    assert done.returncode == 0, done.stderr[-3000:]
    rows, rounds = {row["phase"]: row for row in json.loads(path.read_text())}, math.log2(size)
    assert rows["regroup"]["connections"][0] <= 6 * rounds + 8
    assert rows["small all-reduce"]["messages"][0] <= rounds + 2
    assert rows["all-reduce"]["bytes"][0] <= 2.01 * (4 << 20)
    assert rows["idle"]["messages"][0] == 0
