"""The benchmark of placement runs, at toy size, and calculates what it says."""

import json
import os
import subprocess
import sys

import keras
import numpy as np
import pytest

from benchmarks import place_model, placement
from tests.support import four_devices  # noqa: F401  Creates CPU:1 before TensorFlow starts.

pytestmark = [pytest.mark.processes, pytest.mark.usefixtures("preloaded_python")]


def test_rank_correlation_by_hand():
    # Ranks 0 1 2 3 and 1 0 2 3: 1 - 6 x (1 + 1) / (4 x 15).
    assert placement.rank_correlation([1.0, 2.0, 3.0, 4.0], [2.0, 1.0, 3.0, 4.0]) == pytest.approx(0.8)
    assert placement.rank_correlation([1.0, 2.0], [5.0, 1.0]) == -1
    assert placement.rank_correlation([1.0, 1.0], [1.0, 2.0]) == 0


def test_it_runs_and_writes_the_fields(tmp_path):
    path = tmp_path / "results.json"
    command = [sys.executable, "-m", "benchmarks.placement", "--quick", "--json", str(path)]
    environment = {**os.environ, "TF_CPP_MIN_LOG_LEVEL": "3"}
    done = subprocess.run(command, capture_output=True, text=True, timeout=240, env=environment)
    assert done.returncode == 0, done.stderr[-2000:]
    results = json.loads(path.read_text())["results"]
    assert [result["case"] for result in results] == ["brute force"] * 3 + ["planning", "prediction"]
    for result in results[:3]:
        assert set(result["brute_force_ratio_geomean"]) == set(placement.METHODS)
        assert min(result["brute_force_ratio_geomean"].values()) >= 1 - 1e-12
    assert min(results[3]["plan_seconds"].values()) > 0
    prediction = results[4]
    assert (
        set(prediction["predicted_seconds"])
        == set(prediction["measured_seconds"])
        == set(placement.PLACEMENTS)
    )
    assert min(prediction["measured_seconds"].values()) > 0


@pytest.mark.full
def test_place_model_is_compared_with_an_even_split():
    def model_fn():
        model = keras.Sequential(
            [keras.Input((64,)), *map(keras.layers.Dense, [64, 64, 64, 2, 64, 64, 64, 64, 64, 64])]
        )
        model.compile("adam", "mse")
        return model

    result = place_model.measure(model_fn, (np.ones((8, 64), "float32"),) * 2, ["CPU:0", "CPU:1"])
    assert max(result["planned_bytes"]) <= result["limit_bytes"] and result["predicted_over_even_split"] <= 1
