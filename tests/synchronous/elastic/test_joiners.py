"""A worker that joins changes neither the weights nor the log files of the run."""

import csv
import signal

import numpy as np
import pytest

from tests.synchronous.elastic.workers import TOLERANCE, Workers, assert_close
from tests.synchronous.multi_worker.test_callback_writers import scalars

pytestmark = pytest.mark.processes
TWO = {"elastic": {"min_workers": 1}, "faults": {"worker:1 step 5": "SIGKILL"}}
ANCHORED = {"program": "anchored", "epochs": 4, "use": "loss"}
full = pytest.mark.full


def rows_of(directory):
    with open(directory / "log.csv") as file:
        return list(csv.DictReader(file))


def restart_second_worker(workers):
    workers.close_gate(8).start()
    assert workers.wait(1) == -signal.SIGKILL
    workers.start(1)


def assert_rejected(workers, difference):
    assert workers.wait(1) == 1
    (error,) = workers.notes("error", 1)
    assert error["type"] == "ConfigurationMismatchError"
    assert f"worker:1 cannot join worker:0, because it has {difference}" in error["message"]


@full
@pytest.mark.parametrize("use", ["loss", "map", "python"])
def test_a_worker_with_stale_constants_is_not_admitted(tmp_path, reference, use):
    settings = {"program": "anchored", "epochs": 4, "use": use}
    with Workers(tmp_path, 2, **settings, **TWO) as workers:
        restart_second_worker(workers)
        assert_rejected(workers, "skipped a `fit`" if use == "python" else "different constants")
        assert_close(workers.results(0)[0], reference(**settings))
    assert [row["epoch"] for row in rows_of(tmp_path)] == ["0", "0", "1", "2", "3"]


@full
@pytest.mark.parametrize(
    ("use", "difference"), [("later loss", "different constants"), ("later labels", "a different batch")]
)
def test_a_member_leaves_when_a_later_fit_uses_its_stale_values(tmp_path, reference, use, difference):
    settings = {"program": "anchored", "epochs": 4, "use": use}
    with Workers(tmp_path, 2, **settings, **TWO) as workers:
        restart_second_worker(workers)
        workers.until_members(0, 1)
        assert_close(workers.results(0)[0], reference(**settings))
        assert_rejected(workers, difference)


@full
@pytest.mark.parametrize("use", ["variable", "noise"])
def test_a_worker_receives_variables_that_only_a_closure_holds(tmp_path, reference, use):
    settings = {"program": "anchored", "epochs": 4, "use": use}
    with Workers(tmp_path, 2, **settings, **TWO) as workers:
        restart_second_worker(workers)
        workers.until_members(0, 1)
        for result in workers.results(0, 1):
            assert_close(result, reference(**settings))


@full
@pytest.mark.parametrize("use", ["changing", "constant"])
def test_a_worker_is_admitted_only_with_the_state_of_every_callback(tmp_path, reference, use):
    settings = {"program": "annealed", "epochs": 4, "use": use}
    with Workers(tmp_path, 2, **settings, **TWO) as workers:
        restart_second_worker(workers)
        if use == "changing":
            assert_rejected(workers, "no way to receive the current value of `Annealing.rate`")
        else:
            workers.until_members(0, 1)
        for result in workers.results(*range(1 + (use == "constant"))):
            assert_close(result, reference(**settings))


def assert_both_equal_plain_keras(workers, reference):
    for result in workers.results(0, 1):
        assert_close(result, reference(**ANCHORED))
    assert [row["epoch"] for row in rows_of(workers.directory)] == ["0", "0", "1", "2", "3"]


@pytest.mark.full
def test_a_restarted_worker_reads_the_weights_of_a_skipped_fit_from_a_checkpoint(tmp_path, reference):
    with Workers(tmp_path, 2, **ANCHORED, **TWO, saves=True) as workers:
        restart_second_worker(workers)
        workers.until_members(0, 1)
        assert_both_equal_plain_keras(workers, reference)


@full
def test_a_worker_that_starts_in_a_fit_and_misses_its_end_restores_that(tmp_path, reference):
    settings = {"elastic": {"min_workers": 1}, "late": "worker:1", "start_grace_seconds": 0}
    with Workers(tmp_path, 3, **ANCHORED, **settings, saves=True) as workers:
        workers.close_gate(2).start(0, 2).until((tmp_path / "trained").exists)
        workers.start(1).until_members(0, 1, 2)
        assert_both_equal_plain_keras(workers, reference)


@pytest.mark.parametrize("moment", ["epoch 1", "step 16", "epoch 0", "epoch 4"])
@pytest.mark.full
def test_a_new_leader_continues_the_logs(tmp_path, moment):
    faults, rejoins = {f"worker:0 {moment}": "SIGKILL"}, moment != "epoch 4"
    with Workers(
        tmp_path, 3, program="logged", epochs=5, elastic={"min_workers": 2}, faults=faults
    ) as workers:
        workers.close_gate(25 if rejoins else 99).start()
        assert workers.wait(0) == -signal.SIGKILL
        if rejoins:
            workers.start(0).until_members(0, 1, 2)
        losses = workers.results(1, 2)[0]["history"]["loss"]
    rows = rows_of(tmp_path)
    assert [row["epoch"] for row in rows] == ["0", "1", "2", "3", "4"]
    np.testing.assert_allclose([float(row["loss"]) for row in rows], losses, rtol=0, atol=TOLERANCE)
    # The summaries of an epoch are lost if the leader dies just before it writes them.
    expected = [epoch for epoch in range(5) if moment != f"epoch {epoch}"]
    assert [step for step, _ in scalars(tmp_path / "board/train", "epoch_loss")] == expected
