"""The memory benchmark runs at toy size and reports every task."""

import json
import mmap
import os
import pathlib
import subprocess
import sys

import pytest
import tensorflow as tf

from benchmarks.table_memory_task import Peaks

pytestmark = [pytest.mark.processes, pytest.mark.full, pytest.mark.usefixtures("preloaded_python")]


@pytest.mark.parametrize(("family", "owner"), [("workers", "worker"), ("ps", "ps")])
def test_a_toy_run(tmp_path, family, owner):
    path = tmp_path / "results.json"
    options = f"--gigabytes 0.02 --shards 2 --restart-shards 1 --families {family}".split()
    command = [sys.executable, "-m", "benchmarks.table_memory", *options, "--json", str(path)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=600)
    assert done.returncode == 0, done.stderr
    results = json.loads(path.read_text())["results"]
    assert {result["job"] for result in results} == {"training", "restart", "evaluator"}
    assert {result["task"] for result in results if result["own_mib"]} == {f"{owner}:0", f"{owner}:1"}


def test_evicted_file_pages_neither_hide_nor_add_growth(tmp_path):
    size = 256 * 2**20
    (tmp_path / "worker:0.pid").write_text(str(os.getpid()))
    largest = max(pathlib.Path(tf.sysconfig.get_lib()).glob("lib*.so*"), key=lambda path: path.stat().st_size)
    with largest.open("rb") as file, mmap.mmap(file.fileno(), size, prot=mmap.PROT_READ) as library:
        assert any(library[:: mmap.PAGESIZE])  # Makes every page resident.
        peaks = Peaks(tmp_path, tf.distribute.get_strategy())
        with peaks.phase("evict"):
            library.close()
    with peaks.phase("allocate"), mmap.mmap(-1, size, flags=mmap.MAP_PRIVATE) as table:
        table[:: mmap.PAGESIZE] = b"x" * (size // mmap.PAGESIZE)
    evict, record = json.loads((tmp_path / "peaks.json").read_text())
    assert record["peak_mib"] - record["idle_mib"] > 200
    assert evict["peak_mib"] - evict["idle_mib"] < 50
