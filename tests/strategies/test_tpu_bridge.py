"""Real `TPUStrategy` steps pass TensorFlow's TPU bridge and lower to HLO, on a single chip and on several."""

import json
import subprocess
import sys

import pytest

SHORT = ["convolutional:1", "gather:2", "RowWiseAdagrad:2"]
MODELS = [
    *("plain", "convolutional", "gather", "global_mean", "ShardedEmbedding", "pooled"),
    *("RowWiseAdagrad", "RowWiseAdagrad_sharded", "RowWiseAdagrad_clipped"),
]
OTHERS = [case for name in MODELS for case in (f"{name}:1", f"{name}:2") if case not in SHORT]


def reports_of(cases, root):
    command = [sys.executable, "-m", "tests.strategies.tpu_bridge", *cases]
    done = subprocess.run(command, capture_output=True, text=True, timeout=600, cwd=root)
    lines = [json.loads(line) for line in done.stdout.splitlines()]
    assert done.returncode == 0, f"The process ended in {cases[len(lines) :][:1]}:\n{done.stderr[-3000:]}"
    return {case: report for line in lines for case, report in line.items()}


@pytest.mark.parametrize(
    "cases",
    [pytest.param(SHORT, marks=pytest.mark.ci), pytest.param(OTHERS, marks=pytest.mark.full)],
    ids=["short", "others"],
)
def test_steps_become_one_hlo_program_and_the_controls_do_not(cases, pytestconfig):
    reports = reports_of([*cases, "python:1", "dynamic_size:2"], pytestconfig.rootpath)
    for case in cases:
        report = reports[case]
        assert "error" not in report, (case, report["error"])
        assert (report["clusters"], report["uses_host"], report["not_lowered"]) == (1, False, []), case
        assert {"dot", "cross-replica-sum"} <= set(report["hlo"]), case
        assert "set_dimension_size" not in report["hlo"], f"{case} has a dynamic shape"
    # One control for each stage: the bridge rejects Python, and a size that depends on the data has no lowering.
    assert "'tf.PyFunc' op isn't compilable for TPU" in reports["python:1"]["error"]
    assert "UnsortedSegmentSum" in reports["dynamic_size:2"]["not_lowered"]
