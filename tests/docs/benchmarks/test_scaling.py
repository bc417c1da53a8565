"""The scaling benchmark runs, and its figures follow from its measurements."""

import json

import pytest

from benchmarks.scaling import __main__ as scaling
from benchmarks.scaling import profile, report

pytestmark = pytest.mark.processes


@pytest.mark.full
def test_one_workload(tmp_path):
    files = ["--plot", str(tmp_path / "plot.png"), "--json", str(tmp_path / "rows.json")]
    scaling.main(["--workloads", "towers", "--runs", "synchronous", "--rounds", "1", *files])
    plain, workers = json.loads((tmp_path / "rows.json").read_text())["results"]
    assert workers["speedup"] == pytest.approx(2 * plain["seconds"] / workers["seconds"])
    # 1,608,768 float32 weights, and the embeddings with their gradients.
    assert workers["bytes"] == pytest.approx(4 * (1_608_768 + 6 * 512 * 32), rel=0.01)
    assert (tmp_path / "plot.png").read_bytes().startswith(b"\x89PNG")


def test_comparison():
    rates = {"plain": 100, "limit": 200, "synchronous": 180, "ddp": 150}
    rows = [{"workload": "mlp", "kind": kind, "examples_per_second": rate} for kind, rate in rates.items()]
    assert report.comparison(rows).splitlines()[2:] == [
        "| 34 MB MLP | tfdist_ext, synchronous | | 0.90 | | 1.20 | |"
    ]


def test_projection():
    # Of 4 workers each sends 1.5 x 125 MB in 0.15 s, and waits 3 x 100 times for 0.1 ms.
    row = {"bytes": 125e6, "messages": 100, "seconds": 0.18, "speedup": 2.0}
    assert report.projected_speedup(row, 4) == pytest.approx(2.0)


@pytest.mark.full
def test_the_profile_finds_the_threads_of_kernels():
    parts = profile.profile("towers", "synchronous", 1)
    assert set(parts) <= set(profile.PARTS)
    assert parts["kernels"] > 0
