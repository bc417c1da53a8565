"""An unedited script has the result of one seeded process, also after a kill at any step."""

import functools
import json
import random
import re

import numpy as np
import pytest

from tests.support.tiers import short
from tests.tools.scripts import jobs

pytestmark = [pytest.mark.processes, pytest.mark.usefixtures("preloaded_python")]

SCRIPT = jobs.PROGRAMS / "house_prices.py"
NUM_STEPS, SEED = 29, 7
# The flags, and the task that is killed. Without staleness, parameter servers take the steps of one device.
CLUSTERS = {
    "one process": (["--workers", 1], "worker:0"),
    "two workers": (["--workers", 2], "worker:1"),
    "servers": (["--workers", 2, "--ps", 1, "--update-policy", "bounded-staleness:0"], "chief:0"),
    "three workers": (["--workers", 3], "worker:0"),
    "sharded optimizer": (["--shard-optimizer"], "worker:1"),
    "sharded weights": (["--shard-weights"], "worker:0"),
    "mpi": (["--mpi"], "worker:1"),
}


def results_in(folder):
    """Returns what the script appended to its file, which must have happened once."""
    (line,) = (folder / "results.jsonl").read_text().splitlines()
    return json.loads(line)


def assert_equal(found, expected, message=""):
    # Sums in another order round differently in float64. Keras keeps metrics in the default float type.
    for name, values in expected.items():
        np.testing.assert_allclose(found[name], values, rtol=1e-9, atol=1e-11, err_msg=f"{name} {message}")


@pytest.fixture(scope="module")
def expected_of(tmp_path_factory):
    """Returns the results of a script in one seeded process."""

    @functools.cache
    def run(script):
        folder = tmp_path_factory.mktemp("plain")
        jobs.plain(folder, SEED, script)
        return results_in(folder)

    return run


@pytest.fixture
def expected(expected_of, preloaded_python):
    return expected_of(SCRIPT)


@pytest.mark.parametrize("cluster", short(["two workers"], CLUSTERS))
def test_the_same_command_resumes_after_a_kill(cluster, expected, tmp_path):
    flags, victim = CLUSTERS[cluster]
    step = random.SystemRandom().randint(1, NUM_STEPS)
    command = [*flags, "--seed", SEED, "--checkpoints", "run", "--checkpoint-every", 2, SCRIPT]
    killed = jobs.train(tmp_path, *command, KILL_AT=f"{victim}/{step}")
    assert killed.returncode == 137, f"step {step}: {killed.stderr[-3000:]}"
    assert not (tmp_path / "results.jsonl").exists()
    # Saves are asynchronous, but each waits for the previous one. Repeating an earlier step would kill it again.
    resumed = jobs.train(tmp_path, *command, KILL_AT=f"{victim}/{step - 6}")
    assert resumed.returncode == 0, f"step {step}: {resumed.stderr[-3000:]}"
    assert resumed.stdout.count("finished") == 1
    assert_equal(results_in(tmp_path), expected, f"after a kill at step {step}")


@pytest.mark.full
def test_a_drawn_seed_is_printed_and_kept_with_the_checkpoints(tmp_path):
    command = ["--checkpoints", "run", "--checkpoint-every", 2, SCRIPT]
    killed = jobs.train(tmp_path, *command, KILL_AT="worker:0/20")
    resumed = jobs.succeeded(jobs.train(tmp_path, *command))
    (seed,) = {re.search(r"--seed (\d+)", done.stderr)[1] for done in (killed, resumed)}
    jobs.succeeded(jobs.train(tmp_path / "whole", "--seed", seed, SCRIPT))
    assert_equal(results_in(tmp_path), results_in(tmp_path / "whole"))
    other = jobs.train(tmp_path, "--seed", int(seed) + 1, *command)
    assert other.returncode == 1 and f"has seed {seed}" in other.stderr.splitlines()[-1]


@pytest.mark.full
@pytest.mark.parametrize("flags", [[], ["--elastic", "2:2"]], ids=["fixed", "elastic"])
def test_without_checkpoints(flags, expected, tmp_path):
    # Elastic workers cannot append to one file.
    jobs.succeeded(
        jobs.train(tmp_path, *flags, "--seed", SEED, SCRIPT, **({"EACH_WORKER": "1"} if flags else {}))
    )
    lines = [line for path in tmp_path.glob("results*.jsonl") for line in path.read_text().splitlines()]
    assert len(lines) == (2 if flags else 1)
    for line in lines:
        assert_equal(json.loads(line), expected)


@pytest.mark.full
@pytest.mark.parametrize("cluster", ["two workers", "servers", "one process"])
def test_code_outside_fit_has_the_results_of_one_process(cluster, expected_of, tmp_path):
    script = jobs.PROGRAMS / "eager_code.py"
    jobs.succeeded(jobs.train(tmp_path, *CLUSTERS[cluster][0], "--seed", SEED, script))
    found, expected = results_in(tmp_path), expected_of(script)
    assert [value for value in [*found.values(), *expected.values()] if isinstance(value, str)] == []
    assert_equal(found, expected)


@pytest.mark.full
@pytest.mark.parametrize("cluster", ["two workers", "sharded optimizer", "sharded weights", "mpi"])
def test_repeated_ids_have_the_effect_that_they_have_in_keras(cluster, expected_of, tmp_path):
    script = jobs.PROGRAMS / "embeddings.py"
    jobs.succeeded(jobs.train(tmp_path, *CLUSTERS[cluster][0], "--seed", SEED, script))
    assert_equal(results_in(tmp_path), expected_of(script))


@pytest.mark.full
def test_dropout_and_batch_normalization_resume_on_fewer_workers(expected_of, tmp_path):
    script = jobs.PROGRAMS / "regularized.py"
    command = ["--seed", SEED, "--checkpoints", "run", "--checkpoint-every", 2, script]
    killed = jobs.train(tmp_path, "--workers", 3, *command, KILL_AT="13")
    assert killed.returncode == 137, killed.stderr[-3000:]
    # Repeating an early step would kill it again.
    resumed = jobs.succeeded(jobs.train(tmp_path, "--workers", 2, *command, KILL_AT="6"))
    assert "will differ" not in killed.stderr + resumed.stderr
    assert_equal(results_in(tmp_path), expected_of(script))
