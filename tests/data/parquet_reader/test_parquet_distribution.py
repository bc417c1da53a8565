"""Workers read only their own rows of the single-device batches, and a checkpoint identifies the files."""

import shutil

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
import tensorflow as tf

from tfdist_ext._src.checkpoint.state.input_changes import Batching
from tfdist_ext._src.checkpoint.state.input_description import describe
from tfdist_ext._src.data.parquet_reader import files
from tfdist_ext._src.data.parquet_reader.stream import Stream
from tfdist_ext._src.data.preprocessing import deferral, skipping
from tfdist_ext._src.data.replicas import early_split
from tfdist_ext._src.parameter_server.data.shard_reader import ShardReader
from tfdist_ext._src.parameter_server.data.worker_dataset import WorkerDataset
from tfdist_ext._src.step.inputs.shares import Shares
from tfdist_ext.data import parquet, shard_examples

pytestmark = pytest.mark.ci
NUM_ROWS = 34


@pytest.fixture
def path(tmp_path, monkeypatch):
    monkeypatch.setattr(files, "_CHUNK_ROWS", 4)
    ids = range(NUM_ROWS)
    table = pa.table({"id": ids, "tags": [[str(i)] * (i % 3) for i in ids]})
    pq.write_table(table, tmp_path / "a.parquet", row_group_size=10)
    return tmp_path / "a.parquet"


@pytest.fixture
def positions(monkeypatch):
    """The positions that this process has read."""
    seen, read = [], Stream.read
    monkeypatch.setattr(Stream, "read", lambda self, some: seen.extend(some.tolist()) or read(self, some))
    return seen


def shuffled(path, batch_size=8, **options):
    return parquet(path, batch_size, shuffle=True, shuffle_buffer_size=12, **options)


def hashed(batch):
    tags = tf.strings.to_hash_bucket_fast(batch["tags"], 100)
    return batch["id"], tags, tags.to_tensor(shape=[None, 2])


def examples(batch):
    leaves = tf.nest.flatten(batch)
    lists = (one.to_list() if isinstance(one, tf.RaggedTensor) else one.numpy().tolist() for one in leaves)
    return list(zip(*lists, strict=True))


@pytest.mark.full
@pytest.mark.parametrize("drop_remainder", [False, True])
def test_a_synchronous_worker_reads_its_part_of_each_batch(drop_remainder, path, positions):
    def pipeline():
        return shuffled(path, drop_remainder=drop_remainder).map(hashed).repeat(2).prefetch(2)

    expected = list(map(examples, pipeline()))
    positions.clear()
    early = early_split.plan(pipeline(), None)
    found = [
        list(map(examples, parts))
        for parts, _ in early_split.local_pipeline(early, early.source, [1, 3], Shares.even(2, 2))
    ]
    assert found[:4] == [[batch[2:4], batch[6:8]] for batch in expected[:4]]
    own = [position for position in range(32) if position % 4 > 1]
    if not drop_remainder:  # Replica 1 has the second of the last two examples.
        assert found[4] == [expected[4][1:], []] and found[5][0] == expected[5][2:4]
        own.append(33)
    assert positions == own * 2


@pytest.mark.parametrize(
    "function",
    [
        lambda batch: batch["tags"].to_tensor(),
        lambda batch: batch["tags"].with_flat_values(tf.reverse(batch["tags"].flat_values, [0])),
        lambda batch: tf.RaggedTensor.from_row_lengths(
            batch["tags"].values, batch["tags"].row_lengths()[::-1]
        ),
    ],
    ids=["padded to the longest", "reversed values", "reversed lengths"],
)
def test_a_map_that_combines_ragged_examples_receives_whole_batches(function, path):
    assert early_split.plan(parquet(path, 8).map(function), None) is None


def test_a_later_shuffle_does_not_reorder_the_reads(path, positions):
    deferred = deferral.defer(parquet(path, 2).map(hashed).shuffle(20))
    assert len(list(deferred.finish(deferred.source))) == 17
    assert positions == list(range(NUM_ROWS)) and "shuffle=True" in deferred.obstacle


@pytest.mark.full
def test_workers_of_parameter_servers_read_their_batches_of_any_pass(path, positions):
    single = shuffled(path).map(hashed)
    expected = [list(map(examples, single)) for _ in range(2)]
    dataset = WorkerDataset.from_dataset(shuffled(path).map(hashed), 2)
    assert (dataset.fed_by_chief, dataset.lengths) == (None, [3, 2])
    for batches in expected:
        positions.clear()
        assert list(map(examples, ShardReader("/CPU:0").at(iter(dataset), 0, 1))) == batches[2::2]
        assert positions == [*range(16, 24), 32, 33]


@pytest.mark.full
def test_shard_examples_divides_the_batches_among_workers_of_parameter_servers(path):
    dataset = WorkerDataset.from_dataset(shard_examples(shuffled(path, columns=["id"]).unbatch().batch(3)), 2)
    one_pass = iter(dataset)
    shards = [ShardReader("/CPU:0").at(one_pass, shard, 0) for shard in range(2)]
    ids = [int(one) for shard in shards for batch in shard for one in batch["id"]]
    assert dataset.input_layout["example_shards"] and sorted(ids) == list(range(NUM_ROWS))


@pytest.mark.full
def test_a_resume_reads_nothing_before_its_position(path, positions):
    rest = skipping.skip_ahead(parquet(path, 8).map(hashed), 3)
    assert [example[0] for batch in rest for example in examples(batch)] == positions == list(range(24, 34))


@pytest.mark.full
def test_a_description_follows_the_contents_and_the_order(path, tmp_path):
    saved = describe(shuffled(path).repeat())
    assert (saved.is_opaque, saved.has_unread_files) == (False, False)
    assert saved.batching == Batching(8, NUM_ROWS, False)

    def changes(dataset):
        return set(describe(dataset.repeat()).changes_since(saved))

    assert changes(shuffled(shutil.copy(path, tmp_path / "moved"), columns=["id"])) == set()
    assert changes(shuffled(path, 4)) == {"batch size"}
    assert changes(shuffled(path, seed=1)) == {"seed"}
    assert (
        changes(parquet(path, 8, shuffle=True))
        == changes(shuffled(path, shard=(2, 0)))
        == {"transformations"}
    )
    pq.write_table(pq.read_table(path).set_column(0, "id", [range(1, NUM_ROWS + 1)]), path, row_group_size=10)
    assert changes(shuffled(path)) == {"files"}
