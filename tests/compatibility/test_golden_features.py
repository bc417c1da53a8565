"""Files that 88a9149 wrote with raw IDs, sharded weights, several phases and `tune` keep their meaning."""

import json
import pathlib
import shutil

import numpy as np
import pytest

from tests import tiers
from tests.compatibility.test_golden_phases import train_and_note_warnings
from tfdist_ext.launch.tuning import settings_file
from tfdist_ext.launch.tuning.settings import Settings, worker_runtime

GOLDEN = pathlib.Path(__file__).parent / "golden/88a9149"
NUM_WORKERS = {"raw_ids_workers": 2, "sharded_weights": 2, "phases_sharded": 2}


def resume(pool, function, setup, directory):
    """Returns the result of each resumed worker, and that of the uninterrupted run."""
    shutil.copytree(GOLDEN / setup, directory, dirs_exist_ok=True)
    results = pool.run(
        function,
        num_workers=NUM_WORKERS.get(setup, 1),
        fresh=setup == "raw_ids_servers",
        timeout_seconds=240,
        setup=setup,
        directory=str(directory),
        save_every_steps=100,
    )
    return results, json.loads((GOLDEN / f"{setup}.json").read_text())


def assert_same_training(result, expected):
    assert result["iterations"] == expected["iterations"]
    # Rounding differs between CPUs and Keras versions: 13 float32 steps of about 1e-7 each.
    np.testing.assert_allclose(result["weights"], expected["weights"], rtol=0, atol=2e-6)
    np.testing.assert_allclose(result["history"]["loss"], expected["history"]["loss"], rtol=0, atol=2e-6)


@pytest.mark.parametrize(
    "setup",
    tiers.short(
        ["raw_ids_workers", "sharded_weights"],
        ["raw_ids", "raw_ids_workers", "raw_ids_servers", "sharded_weights"],
    ),
)
def test_a_resumed_run_matches_the_uninterrupted_run(setup, worker_pool, tmp_path):
    results, expected = resume(worker_pool, "tests.compatibility.golden_features:train", setup, tmp_path)
    for result in results:
        assert result["restored_step"] == expected["restored_step"]
        assert result["has_row"] == expected["has_row"]
        assert_same_training(result, expected)


@pytest.mark.parametrize("setup", tiers.short(["phases"], ["phases", "phases_sharded"]))
def test_the_first_fit_is_skipped_and_the_second_resumes(setup, worker_pool, tmp_path):
    results, expected = resume(worker_pool, train_and_note_warnings, setup, tmp_path)
    for result, warnings in results:
        assert_same_training(result, expected)
        assert "step 11 belongs to call 2 of `fit`" in warnings and "not saved" not in warnings


def test_a_settings_file_keeps_its_values():
    tuned = settings_file.read(GOLDEN / "tuned.json")
    assert tuned.settings == Settings(num_workers=2)
    assert (tuned.num_cpus, tuned.cpus_per_worker) == (2, 1)
    # Its `"xla": false` leaves the choice to Keras, and it was tuned on CPUs.
    assert "TFDIST_EXT_XLA" not in worker_runtime(tuned.settings, 0, inherited={}).variables
    assert tuned.adapted(2, 2, []) == (tuned.settings, [])
    settings, (warning,) = tuned.adapted(2, 2, ["T4"])
    assert settings == tuned.settings and "tuned on CPUs" in warning
