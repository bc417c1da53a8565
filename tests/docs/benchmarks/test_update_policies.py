"""The guide shows what the benchmark of update policies prints, which is the same on every machine."""

import json
import pathlib
import sys

import pytest

from benchmarks import update_policies

pytestmark = pytest.mark.processes
GUIDE = pathlib.Path(__file__).parents[3] / "docs/contributing/benchmarks.md"


def test_the_table_of_the_guide_is_what_the_command_prints(tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(sys, "argv", ["update_policies", "--json", str(tmp_path / "results.json")])
    update_policies.main()
    assert capsys.readouterr().out in GUIDE.read_text(encoding="utf-8")
    results = json.loads((tmp_path / "results.json").read_text())["results"]
    merged = {one["policy"]: one for one in results}['BoundedStaleness(4, late="merge")']
    # Three workers of speed 1 and one of 1/10 do 3.1 batches a second, over an ideal of 4.
    assert abs(merged["seconds_a_batch_over_ideal"] - 4 / 3.1) < 0.02
    assert merged["dropped_a_batch"] == 0
