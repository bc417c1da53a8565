"""Checkpoints written by earlier releases resume and match the uninterrupted run of that release."""

import contextlib
import json
import pathlib
import shutil
import types
from typing import Any
from unittest import mock

import numpy as np
import pytest

from tfdist_ext._src.checkpoint.format import plain_data
from tfdist_ext.testing import WorkerPool

pytestmark = pytest.mark.processes
GOLDEN = pathlib.Path(__file__).parent / "golden"
RELEASES = sorted(path.name for path in GOLDEN.iterdir() if path.name != "collection")
WITH_A_STREAM_PER_REPLICA = ("71c41f2", "fb5d0f8", "e41bcde", "88a9149", "0.4.0")
TRAIN = "tests.stored_data.golden_programs:train"


def train_with_a_stream_per_replica(**arguments):
    """The stored results are from releases in which each replica drew its own dropout masks."""
    from tests.stored_data import golden_programs
    from tfdist_ext._src.step.keras.draws.parts import PartDraws

    with mock.patch.object(PartDraws, "intercepting", contextlib.nullcontext):
        return golden_programs.train(**arguments)


def resume(
    pool: WorkerPool, release: str, setup: str, directory: pathlib.Path
) -> tuple[list[dict[str, Any]], dict[str, Any]]:
    """Returns the result of each resumed worker, and that of the uninterrupted run."""
    shutil.copytree(GOLDEN / release / setup, directory, dirs_exist_ok=True)
    expected = json.loads((GOLDEN / release / f"{setup}.json").read_text())
    has_servers = expected["rows_applied"] is not None
    results = pool.run(
        train_with_a_stream_per_replica if release in WITH_A_STREAM_PER_REPLICA else TRAIN,
        num_workers=2 if setup == "two_workers" else 1,
        fresh=has_servers,
        timeout_seconds=240,
        setup=setup,
        directory=str(directory),
        save_every_steps=100,
    )
    for result in results:
        assert result["restored_step"] == expected["restored_step"]
        assert result["rows_applied"] == expected["rows_applied"]
        if has_servers:
            assert (
                result["history"]["applied_pushes"] == [8, 16, 24] and "applied_sets" not in result["history"]
            )
    return results, expected


@pytest.mark.ci_cases(
    "one_device-0.4.0",
    "one_device-0.5.0",
    "one_device-0.6.0",
    "one_device-71c41f2",
    "one_device-88a9149",
    "one_device-e41bcde",
    "one_device-fb5d0f8",
    "two_workers-0.5.0",
    "two_workers-71c41f2",
    "parameter_servers-0.5.0",
)
@pytest.mark.parametrize("release", RELEASES)
@pytest.mark.parametrize("setup", ["one_device", "two_workers", "parameter_servers"])
def test_a_resumed_run_matches_the_uninterrupted_run(
    release: str, setup: str, worker_pool: WorkerPool, tmp_path: pathlib.Path
) -> None:
    results, expected = resume(worker_pool, release, setup, tmp_path)
    for result in results:
        assert result["iterations"] == 24
        # Rounding differs between CPUs and Keras versions: 13 float32 steps of about 1e-7 each.
        np.testing.assert_allclose(result["weights"], expected["weights"], rtol=0, atol=2e-6)
        for key in ("loss", "learning_rate"):
            np.testing.assert_allclose(result["history"][key], expected["history"][key], rtol=0, atol=2e-6)


@pytest.mark.full
@pytest.mark.parametrize("release", RELEASES)
def test_either_default_of_late_resumes_with_one_update_per_batch(
    release: str, worker_pool: WorkerPool, tmp_path: pathlib.Path
) -> None:
    # Asynchronous training is not deterministic, so only counts are compared.
    (result,), _ = resume(worker_pool, release, "default_staleness", tmp_path)
    (saved,) = (GOLDEN / release / "default_staleness").glob("*/worker-00000.json")
    ledger = plain_data.loads(saved.read_bytes())["books"]
    batches_left = 24 - sum(worker["applied"] for worker in ledger["statistics"].values())
    assert result["iterations"] == ledger["version"] + batches_left


@pytest.mark.full
@pytest.mark.parametrize("release", RELEASES)
def test_two_workers_continue_with_the_dropout_masks_of_one_device(release, worker_pool, tmp_path):
    shutil.copytree(GOLDEN / release / "one_device", tmp_path, dirs_exist_ok=True)
    expected = json.loads((GOLDEN / release / "one_device.json").read_text())
    arguments = {"setup": "two_workers", "directory": str(tmp_path), "save_every_steps": 100}
    for result in worker_pool.run(TRAIN, timeout_seconds=240, **arguments):
        assert result["restored_step"] == expected["restored_step"]
        np.testing.assert_allclose(result["weights"], expected["weights"], rtol=0, atol=2e-6)


def train_after_a_callback_on_worker_1(**arguments):
    from tests.stored_data import golden_programs
    from tfdist_ext import checkpoint, cluster
    from tfdist_ext._src.checkpoint.keras_callback import CheckpointCallback

    if cluster.resolve().rank == 1:
        CheckpointCallback(types.SimpleNamespace(keep_policy=checkpoint.LatestN(1)))
    return golden_programs.train(**arguments)


@pytest.mark.full
@pytest.mark.parametrize("release", RELEASES)
def test_workers_resume_alike_whether_a_checkpoint_callback_or_a_strategy_came_first(
    release, worker_pool, tmp_path
):
    shutil.copytree(GOLDEN / release / "two_workers", tmp_path, dirs_exist_ok=True)
    results = worker_pool.run(
        train_after_a_callback_on_worker_1,
        num_workers=2,
        fresh=True,
        timeout_seconds=240,
        setup="two_workers",
        directory=str(tmp_path),
        save_every_steps=100,
    )
    assert [result["iterations"] for result in results] == [24, 24]
