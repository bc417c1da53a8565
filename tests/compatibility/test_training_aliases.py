"""Deprecated arguments, hooks, log keys and events work during training."""

import pathlib

from tfdist_ext.testing import WorkerPool

PROGRAMS = "tests.compatibility.alias_programs"


def test_old_log_keys_and_events_are_available_but_not_displayed(
    worker_pool: WorkerPool, tmp_path: pathlib.Path
) -> None:
    log = tmp_path / "log.csv"
    log.write_text("epoch,applied_sets,lost_sets\n")
    (result,) = worker_pool.run(
        f"{PROGRAMS}:fit_on_parameter_servers",
        num_workers=1,
        fresh=True,
        timeout_seconds=240,
        csv_path=str(log),
    )
    history, num_applied = result["history"], len(result["applied"])
    assert result["dtypes"] == ["bfloat16", "bfloat16"]
    assert history["applied_sets"] == history["applied_pushes"] == [num_applied]
    assert history["dropped_sets"] == history["dropped_pushes"] == [8 - num_applied]
    assert result["set_dropped"] == result["push_dropped"] != []
    assert "applied_pushes" in result["output"] and "applied_sets" not in result["output"]
    assert "applied_sets" not in result["recorded_logs"]
    assert log.read_text().splitlines()[1:] == [f"0,{num_applied},0"]
    assert result["warnings"] == []


def test_a_strategy_may_override_frame_of_this_replica(worker_pool: WorkerPool) -> None:
    (frames,) = worker_pool.run(f"{PROGRAMS}:override_frame_of_this_replica", num_workers=1, devices=2)
    assert frames == [[0, 2], [1, 2]]
