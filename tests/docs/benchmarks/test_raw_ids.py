"""The benchmark of raw IDs runs at toy size."""

import json
import subprocess
import sys

import pytest

from benchmarks.scaling.workloads import PREFIX

pytestmark = pytest.mark.processes


@pytest.mark.full
def test_a_toy_run():
    command = [sys.executable, "-m", "benchmarks.raw_ids.keras_task", "1:60000"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=600)
    assert done.returncode == 0, done.stderr
    assert json.loads(done.stdout.partition(PREFIX)[2]).keys() == {"fixed 1:60000", "dynamic 1:60000"}
