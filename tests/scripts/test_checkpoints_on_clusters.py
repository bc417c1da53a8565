"""Interrupted programs end bit for bit like uninterrupted ones under the same strategy."""

import pytest

PROGRAMS = "tests.scripts.resumable_programs"
MORE = [
    "tensors_with_steps", "shuffled_validation", "split_of_one_shuffle", "repeated_dataset", "py_dataset",
    "py_dataset_with_workers", "infinite_generator", "phases", "custom_step",
]  # fmt: skip
NAMES = ["arrays", *MORE]

pytestmark = pytest.mark.full


@pytest.mark.parametrize("name", [*NAMES, "sharded_py_dataset"])
def test_two_workers(name, worker_pool, tmp_path):
    arguments = {"name": name, "directory": str(tmp_path), "uses_manager": name == "arrays"}
    worker_pool.run(f"{PROGRAMS}:check_on_workers", num_workers=2, timeout_seconds=400, **arguments)


@pytest.mark.parametrize("name", NAMES)
def test_parameter_servers(name, worker_pool, tmp_path):
    arguments = {"name": name, "directory": str(tmp_path), "uses_manager": name == "arrays"}
    worker_pool.run(
        f"{PROGRAMS}:check_on_servers", num_workers=1, fresh=True, timeout_seconds=400, **arguments
    )
