"""Resuming under parameter servers skips preprocessing on the chief and reports progress on the workers."""

import pytest
import tensorflow as tf

from tests.data.test_preprocessing import PIPELINES, counted, examples, passes
from tfdist_ext._src.data.preprocessing import skipping
from tfdist_ext._src.parameter_server.data.shard_reader import ShardReader
from tfdist_ext._src.parameter_server.data.worker_dataset import WorkerDataset
from tfdist_ext._src.parameter_server.engine.leases_of_pass import leases_of

pytestmark = pytest.mark.ci


def resumed_feed(data, positions, pending=()):
    shards = [{"position": at, "end": None, "num_applied": at, "num_dropped": 0} for at in positions]
    for shard, _ in pending:
        shards[shard]["num_applied"] -= 1
    data.go_to({"shards": shards, "pending": list(pending), "doubtful": []})
    feed = data.feed  # As in `fit`, the feed is opened before the leases are.
    leases_of(data)
    return feed


@pytest.mark.parametrize("num_workers", [2, 3])
def test_the_chief_skips_to_the_first_pending_batch(num_workers):
    calls, (expected,) = [], passes(counted([]).batch(1), 1)
    data = iter(WorkerDataset.from_dataset(counted(calls).batch(1), num_workers))
    feed = resumed_feed(data, [18, 17], [[1, 15]])
    for index in (31, *range(35, 40)):
        assert examples(feed.get(index % num_workers, index // num_workers)) == expected[index]
    assert (len(calls), data.num_local_reads) == (9, 40)


@pytest.mark.full
def test_each_per_worker_dataset_skips_its_own_batches():
    calls, (expected,) = [[], []], passes(counted([]).batch(1), 1)
    data = iter(
        WorkerDataset.from_function(lambda context: counted(calls[context.input_pipeline_id]).batch(1), 2)
    )
    feed = resumed_feed(data, [38, 35])
    assert [examples(feed.get(shard, 39)) for shard in range(2)] == [expected[39]] * 2
    assert list(map(len, calls)) == [2, 5]


@pytest.mark.full
def test_earlier_passes_are_replayed_without_preprocessing():
    calls = []
    dataset = WorkerDataset.from_dataset(counted(calls).repeat(2).batch(4), 1)
    iter(dataset).replay_local_reads(21)
    assert not calls
    assert examples(iter(dataset).feed.get(0, 0)) == passes(counted([]).repeat(2).batch(4))[1][0]


@pytest.mark.full
@pytest.mark.parametrize("name", PIPELINES)
def test_the_chief_resumes_with_the_single_device_batches(name):
    first, second = passes(PIPELINES[name]())
    source = PIPELINES[name]()
    dataset = WorkerDataset([source], source.element_spec, 1, [None], False, "a test", True)
    data = iter(dataset)
    feed = resumed_feed(data, [2])
    assert [examples(feed.get(0, index)) for index in range(2, len(first))] == first[2:]
    assert feed.get(0, len(first)) is None
    assert examples(iter(dataset).feed.get(0, 0)) == second[0]


def test_a_replay_on_the_chief_is_logged_and_keeps_no_batches(monkeypatch, caplog):
    monkeypatch.setattr(skipping, "REPORT_SECONDS", 0.0)
    stateful = tf.data.Dataset.range(6).batch(1).map(lambda i: tf.numpy_function(abs, [i], tf.int64))
    data = iter(WorkerDataset.from_dataset(stateful, 1))
    feed = resumed_feed(data, [4])
    assert examples(feed.get(0, 4)) == [(4,)]
    assert "replayed 3 of 4 batches" in caplog.text
    with pytest.raises(LookupError):
        feed.get(0, 3)


@pytest.mark.parametrize("selects_early", [False, True])
@pytest.mark.parametrize(("seconds", "num_reports"), [(0.0, 3), (3600.0, 0)])
def test_workers_report_a_long_replay(monkeypatch, capfd, selects_early, seconds, num_reports):
    monkeypatch.setattr(skipping, "REPORT_SECONDS", seconds)
    numbers = tf.data.Dataset.range(10)
    dataset = WorkerDataset.from_dataset((numbers.map(tf.abs) if selects_early else numbers).batch(1), 2)
    assert bool(dataset.sources[1].pending) == selects_early
    assert [int(batch[0]) for batch in ShardReader("/CPU:0").at(iter(dataset), 1, 3)] == [7, 9]
    reports = [line for line in capfd.readouterr().err.splitlines() if "Restoring" in line]
    assert reports == [skipping.REPORT % (done, 3) for done in range(num_reports)]
