"""What workers that step together find out about their time and their rows."""

import json
from unittest import mock

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist_ext
from tests.support import timestamps
from tests.synchronous.multi_worker.agreement import linear_model, logged, make_strategy, pairs
from tfdist_ext import data, diagnostics
from tfdist_ext._src.cluster.run_records.analysis.run import Run
from tfdist_ext._src.cluster.run_records.recording.files import read_records
from tfdist_ext._src.tools.diagnostics.report.summary import summary_of

pytestmark = pytest.mark.processes


def train_and_record(directory, num_steps):
    """Records a run in which each worker logs the times of its forward passes."""
    strategy = make_strategy()
    stamp = timestamps.Stamp(f"{directory}/forward-{strategy.extended.worker_index}")
    with strategy.scope():
        model = keras.Sequential([keras.Input((1,)), keras.layers.Dense(1), stamp])
        model.compile("sgd", "mse")
    model.fit(pairs([1.0] * 8, 8), verbose=0)  # The first step is traced.
    recorder = diagnostics.RunRecorder(directory, tensorboard=False)
    with mock.patch("tfdist_ext._src.synchronous.steps.step_clock._LINKS_EVERY_SECONDS", 0.0):
        model.fit(pairs([1.0] * 8, 8).repeat(num_steps), verbose=0, callbacks=[recorder])
    return str(diagnostics.time_split())


def test_the_report_says_where_the_time_of_two_workers_goes(worker_pool, tmp_path):
    # TF#60245: two workers on one host were slower than one, and nothing said why.
    texts = worker_pool.run(train_and_record, directory=str(tmp_path), num_steps=24)
    assert all(f"worker:{rank}" in text for rank, text in enumerate(texts))
    run = Run.of(read_records(tmp_path))
    summary = json.loads(json.dumps(summary_of(run)))
    first, second = (summary["split"][task] for task in ("worker:0", "worker:1"))
    assert first["count"] == second["count"] == 24
    forward = [timestamps.read(tmp_path / f"forward-{rank}")[-24:] for rank in range(2)]
    for rank in range(2):
        records = run.windows[f"worker:{rank}"]
        # Both workers read one clock; this undoes the offset that was estimated between them.
        offset = run.clocks[f"worker:{rank}"].seconds
        for record in records:
            sample, step = record["sample"], record["last"] - records[0]["first"]
            seconds = sample["seconds"]
            assert sum(seconds.values()) == pytest.approx(sample["ended"] - sample["began"], abs=1e-4)
            drawn = sample["began"] + offset + seconds["input"]
            summed = drawn + seconds["compute"] + seconds["communication"]
            assert timestamps.in_order(drawn, forward[rank][step], summed)
            # Communication includes the wait for the other worker's gradients.
            assert seconds["communication"] > 0 and timestamps.in_order(forward[1 - rank][step], summed)
    assert len(summary["processes"]) == 2
    # The true offset is zero, and must be within the reported error.
    assert abs(run.clocks["worker:1"].seconds) <= summary["clocks"]["worker:1"]["error"]


def long_epoch(steps_per_epoch):
    model = linear_model(make_strategy())
    with logged() as lines:
        model.fit(
            pairs([1.0] * 64, 16).shuffle(4, seed=1).repeat(), steps_per_epoch=steps_per_epoch, verbose=0
        )
    return [line for line in lines if "covers the data" in line]


@pytest.mark.full
def test_an_epoch_that_covers_the_data_several_times_is_told(worker_pool):
    # TF#42888: the batch grew with the workers, and steps_per_epoch did not shrink.
    for lines in worker_pool.run(long_epoch, steps_per_epoch=8):
        (line,) = lines
        assert "2.0 times" in line and "write steps_per_epoch=4" in line
    assert worker_pool.run(long_epoch, steps_per_epoch=4) == [[], []]


def shared_rows(seeds):
    strategy = make_strategy()
    worker = strategy.extended.worker_index

    def part(context):
        files = tf.data.Dataset.from_tensor_slices(
            np.random.default_rng(seeds[worker]).permutation(12)[worker::2]
        )
        return files.map(lambda file: {"row": file, "text": tf.strings.as_string(file)}).batch(2)

    with logged() as lines:
        found = data.find_shared_rows(strategy, strategy.distribute_datasets_from_function(part))
    return (
        found.num_rows,
        found.num_shared,
        found.by_worker,
        [line for line in lines if "more than one" in line],
    )


def test_files_that_each_worker_shuffles_for_itself_are_found_to_overlap(worker_pool):
    # TFDS#1302.
    one, other = worker_pool.run(shared_rows, seeds=[1, 2])
    assert one == other
    num_rows, num_shared, by_worker, (line,) = one
    assert num_shared > 0 and num_rows + num_shared == 12 and by_worker == {"worker:0": 6, "worker:1": 6}
    assert line.startswith(f"{num_shared} of {num_rows} rows")
    num_rows, num_shared, _, lines = worker_pool.run(shared_rows, seeds=[1, 1])[0]
    assert (num_rows, num_shared, lines) == (12, 0, [])


def rows_of(step):
    strategy = make_strategy()
    found = data.rows_of_step(strategy, tf.data.Dataset.range(10).batch(4), step)
    return {name: rows.tolist() for name, rows in found.items()}


@pytest.mark.full
def test_the_rows_of_each_worker_in_a_step_are_listed(worker_pool):
    # TF#47583. The last batch has two rows, one for each worker.
    expected = [{"worker:0 replica 0": [4, 5], "worker:1 replica 0": [6, 7]}] * 2
    assert worker_pool.run(rows_of, step=1) == expected
    assert worker_pool.run(rows_of, step=2) == [{"worker:0 replica 0": [8], "worker:1 replica 0": [9]}] * 2


def test_replicas_of_one_process_are_listed(worker_pool):
    (found,) = worker_pool.run(rows_of_two_devices, num_workers=1, devices=2)
    assert found == {"worker:0 replica 0": [[0], [1]], "worker:0 replica 1": [[2], [3]]}


def rows_of_two_devices():
    strategy = tfdist_ext.MirroredStrategy(["CPU:0", "CPU:1"])
    found = data.rows_of_step(strategy, tf.data.Dataset.range(8).batch(1).batch(4), 0)
    with pytest.raises(ValueError, match="below the number of steps"):
        data.rows_of_step(strategy, tf.data.Dataset.range(8).batch(4), 2)
    return {name: rows.tolist() for name, rows in found.items()}
