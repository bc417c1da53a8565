"""The benchmark of everyday calls runs, and reports ratios of medians."""

import pytest

from benchmarks.everyday import __main__ as everyday

pytestmark = pytest.mark.processes


def test_the_table_has_ratios_of_medians():
    steps = {"keras": (4, 5, 90), "workers": (6, 1, 7), "ddp": (8, 8, 8)}
    table = everyday.table("mlp", {run: [{"step": ms / 1e3} for ms in times] for run, times in steps.items()})
    assert "| 2 workers | 6.0 ms (1.20) |" in table
    assert "0.75 times DDP's" in table


@pytest.mark.full
def test_the_script_runs_on_workers():
    times = everyday.measure("workers", "mlp", num_steps=2)
    assert {"first step", "step", "evaluate", "predict", "one example", "whole script"} <= set(times)
