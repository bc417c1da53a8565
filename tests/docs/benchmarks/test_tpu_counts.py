"""The benchmark of counts on emulated TPU cores, at toy size."""

import json
import subprocess
import sys

import pytest

from benchmarks import tpu_counts
from tests.support import tpu_emulator as emulator

pytestmark = [pytest.mark.processes, pytest.mark.full]


def test_only_our_rows_of_a_keras_loss_without_batch_normalization_get_verdicts():
    row = {"case": "bert", "library": "tfdist_ext", "weights": 9, "sums": 3, "bytes": 2000, "others": 0}
    row |= {"compilations": 1, "ratio": 1.06}
    assert "| 1 (limit 1: met) | 3 | 2,000 | 1.06 (limit 1.05: MISSED) |" in tpu_counts.line_of(row)
    for change in ({"library": "TensorFlow"}, {"case": "batch_norm"}, {"case": "own_loss"}):
        assert "limit" not in tpu_counts.line_of(row | change)


def test_every_case_and_library_is_counted(tmp_path):
    flags = ["--width", "4", "--batch-size", "16", "--output", tmp_path / "counts.json"]
    command = [sys.executable, "-m", "benchmarks.tpu_counts", *flags]
    done = subprocess.run(command, cwd=emulator.ROOT, capture_output=True, text=True, timeout=900)
    assert done.returncode == 0, done.stderr[-3000:]
    results = json.loads((tmp_path / "counts.json").read_text())["results"]
    rows = {(row["case"], row["library"]): row for row in results}
    assert len(rows) == 8 and done.stdout.count("(limit ") == 4
    for case in ("mlp", "bert", "batch_norm", "own_loss"):
        stock = rows[case, "TensorFlow"]
        assert (stock["compilations"], stock["bytes"]) == (1, 4 * stock["weights"])
    assert [rows[case, "tfdist_ext"]["compilations"] for case in ("mlp", "bert", "batch_norm")] == [1, 1, 1]
    assert 1 <= rows["mlp", "tfdist_ext"]["ratio"] < 1.01
