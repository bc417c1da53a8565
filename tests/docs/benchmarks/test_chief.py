"""The benchmark of the chief runs, at toy size, and writes its fields."""

import json
import os
import subprocess
import sys

import pytest

from benchmarks import chief

pytestmark = [pytest.mark.processes, pytest.mark.usefixtures("preloaded_python")]


@pytest.mark.parametrize("name", chief.POLICIES)
def test_a_round_of_the_ledger_ends(name):
    assert chief.round_seconds(chief.POLICIES[name], num_workers=5) > 0


@pytest.mark.full
def test_a_toy_run(tmp_path):
    path = tmp_path / "results.json"
    command = [sys.executable, "-m", "benchmarks.chief", "--quick", "--json", str(path)]
    environment = {**os.environ, "TF_CPP_MIN_LOG_LEVEL": "3"}
    done = subprocess.run(command, capture_output=True, text=True, timeout=240, env=environment)
    assert done.returncode == 0, done.stderr[-2000:]
    cluster, *ledgers = json.loads(path.read_text())["results"]
    assert (cluster["workers"], cluster["ps"]) == (2, 4)
    assert cluster["chief_seconds_per_update"] > 0 and cluster["process_seconds_per_update"] > 0
    assert cluster["updates_per_second"] > 0 and cluster["wanted_updates_per_second"] > 0
    assert all(result["round_seconds"] > 0 for result in ledgers) and len(ledgers) == 3
