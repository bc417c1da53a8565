"""Files that releases wrote with raw IDs, sharded weights, phases, increments and `tune` keep their meaning."""

import json
import pathlib
import shutil

import numpy as np
import pytest

from tests.stored_data.test_golden_phases import train_and_note_warnings
from tests.support import tiers
from tfdist_ext._src.checkpoint.stores.opening import open_directory
from tfdist_ext._src.tools.launch.commands import report
from tfdist_ext._src.tools.launch.tuning import settings_file
from tfdist_ext._src.tools.launch.tuning.settings import Settings, worker_runtime

pytestmark = pytest.mark.processes
GOLDEN = pathlib.Path(__file__).parent / "golden"
RELEASES = tiers.short(["88a9149"], ["88a9149", "0.4.0", "0.5.0", "0.6.0"])
NUM_WORKERS = {"raw_ids_workers": 2, "sharded_weights": 2, "phases_sharded": 2, "increments_workers": 2}


def resume(pool, function, release, setup, directory):
    """Returns the result of each resumed worker, and that of the uninterrupted run."""
    shutil.copytree(GOLDEN / release / setup, directory, dirs_exist_ok=True)
    results = pool.run(
        function,
        num_workers=NUM_WORKERS.get(setup, 1),
        fresh=setup.endswith("_servers"),
        timeout_seconds=240,
        setup=setup,
        directory=str(directory),
        save_every_steps=100,
    )
    return results, json.loads((GOLDEN / release / f"{setup}.json").read_text())


def assert_same_training(result, expected):
    assert result["iterations"] == expected["iterations"]
    # Rounding differs between CPUs and Keras versions: 13 float32 steps of about 1e-7 each.
    np.testing.assert_allclose(result["weights"], expected["weights"], rtol=0, atol=2e-6)
    np.testing.assert_allclose(result["history"]["loss"], expected["history"]["loss"], rtol=0, atol=2e-6)


@pytest.mark.full
@pytest.mark.parametrize(
    "setup",
    ["raw_ids", "raw_ids_workers", "raw_ids_servers", "sharded_weights"],
)
@pytest.mark.parametrize("release", RELEASES)
def test_a_resumed_run_matches_the_uninterrupted_run(release, setup, worker_pool, tmp_path):
    program = "tests.stored_data.golden_features:train"
    results, expected = resume(worker_pool, program, release, setup, tmp_path)
    for result in results:
        assert result["restored_step"] == expected["restored_step"]
        assert result["has_row"] == expected["has_row"]
        assert_same_training(result, expected)


@pytest.mark.parametrize("setup", tiers.short(["phases"], ["phases", "phases_sharded"]))
@pytest.mark.parametrize("release", RELEASES)
def test_the_first_fit_is_skipped_and_the_second_resumes(release, setup, worker_pool, tmp_path):
    results, expected = resume(worker_pool, train_and_note_warnings, release, setup, tmp_path)
    for result, warnings in results:
        assert_same_training(result, expected)
        assert "step 11 belongs to call 2 of `fit`" in warnings and "not saved" not in warnings


@pytest.mark.parametrize(
    "setup", tiers.short(["increments_workers"], ["increments_workers", "increments_servers"])
)
@pytest.mark.parametrize("release", tiers.short(["0.4.0"], ["0.4.0", "0.5.0", "0.6.0"]))
def test_a_chain_of_increments_resumes_within_a_parquet_file(release, setup, worker_pool, tmp_path):
    assert len(open_directory(GOLDEN / release / setup).newest_first()[0].bases) == 2
    program = "tests.stored_data.golden_increments:train"
    results, expected = resume(worker_pool, program, release, setup, tmp_path)
    for result in results:
        assert result["restored_step"] == expected["restored_step"]
        assert result["trained_rows"] == expected["trained_rows"]
        assert_same_training(result, expected)


def test_a_settings_file_for_gpus_keeps_its_values():
    tuned = settings_file.read(GOLDEN / "0.4.0/tuned.json")
    assert tuned.settings == Settings(num_workers=2, xla=False, bucket_bytes=2**22)
    assert worker_runtime(tuned.settings, 0, inherited={}).variables["TFDIST_EXT_XLA"] == "0"
    assert tuned.adapted(2, 8, ["T4", "T4"]) == (tuned.settings, [])


def test_a_settings_file_keeps_its_values():
    tuned = settings_file.read(GOLDEN / "88a9149/tuned.json")
    assert tuned.settings == Settings(num_workers=2)
    assert (tuned.num_cpus, tuned.cpus_per_worker) == (2, 1)
    # Its `"xla": false` leaves the choice to Keras, and it was tuned on CPUs.
    assert "TFDIST_EXT_XLA" not in worker_runtime(tuned.settings, 0, inherited={}).variables
    assert tuned.adapted(2, 2, []) == (tuned.settings, [])
    settings, (warning,) = tuned.adapted(2, 2, ["T4"])
    assert settings == tuned.settings and "tuned on CPUs" in warning


def test_a_bucket_size_from_one_host_does_not_apply_between_hosts():
    tuned = settings_file.read(GOLDEN / "0.4.0/tuned.json")
    assert tuned.for_hosts(1) == (tuned, [])
    assert tuned.for_hosts(2)[0].settings == Settings(num_workers=2, xla=False)


def test_run_records_without_hosts_keep_their_figures(tmp_path):
    shutil.copytree(GOLDEN / "0.5.0/run", tmp_path, dirs_exist_ok=True)
    text = report.write(str(tmp_path))
    # As that release printed them.
    assert "16 updates and 128 examples in 0.09 s of training (1,464 examples/s)" in text
    assert "communication 36% of the time. Larger batches need less of it per example.\n" in text
    assert json.loads((tmp_path / "report.json").read_text())["hosts"] == []


def test_settings_from_two_hosts_apply_only_between_hosts():
    tuned = settings_file.read(GOLDEN / "0.6.0/tuned.json")
    assert tuned.settings == Settings(num_workers=2, bucket_bytes=2**20) and tuned.for_hosts(2) == (tuned, [])
    assert tuned.for_hosts(1)[0].settings == Settings(num_workers=2)


def test_run_records_of_two_hosts_keep_their_figures(tmp_path):
    shutil.copytree(GOLDEN / "0.6.0/run", tmp_path, dirs_exist_ok=True)
    text = report.write(str(tmp_path))
    # As that release printed them.
    assert "16 updates and 512 examples in 1.33 s of training (384 examples/s)" in text
    assert "Link of two (worker:1): sent per step 0.26 MB, rate not measured, busy 46%." in text
