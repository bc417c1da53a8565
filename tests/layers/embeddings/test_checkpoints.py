"""Each task saves and restores its own shards, in checkpoints that any other job can read."""

import numpy as np
import pytest
import tensorflow as tf

from tests.layers.embeddings import checkpoint_programs as programs
from tfdist_ext._src.checkpoint.format.directory import CheckpointDirectory
from tfdist_ext._src.checkpoint.format.increments import stored_slices
from tfdist_ext._src.checkpoint.tensors import shards
from tfdist_ext._src.sharding.layout import RowLayout
from tfdist_ext._src.sharding.variable import rows_of_shard
from tfdist_ext.checkpoint import assert_resumes_exactly
from tfdist_ext.testing import WorkerJobError, WorkerPool

pytestmark = pytest.mark.processes
JOBS = {
    "1 worker": {"num_workers": 1},
    "2 workers": {},
    "3 workers": {"num_workers": 3},
    "9 workers": {"num_workers": 9},
    "2 workers of 2 devices": {"devices": 2},
    "1 shard": {"where": "ps", "num_shards": 1},
    "3 shards": {"where": "ps", "num_shards": 3},
    "2 relayed shards": {"where": "ps", "num_shards": 2, "servers_see_files": False},
}


@pytest.fixture(scope="module")
def run(worker_pool):
    with WorkerPool() as chiefs:

        def run(program, **options):
            if options.get("where") == "one device":
                return [program(**options)]
            if options.get("where") == "ps":
                return chiefs.run(program, num_workers=1, timeout_seconds=900, **options)
            return worker_pool.run(program, timeout_seconds=300, **options)

        yield run


@pytest.fixture(scope="module")
def trained(run, tmp_path_factory):
    folder = str(tmp_path_factory.mktemp("trained"))
    return folder, *run(programs.resume, folder=folder)[1]


def test_workers_resume_exactly(trained):
    np.testing.assert_equal(trained[1], trained[2])


@pytest.mark.full
@pytest.mark.parametrize(
    ("folder", "options"),
    [
        ("{}/{{rank}}", {"num_workers": 3}),
        ("file://{}", {"devices": 2}),
        ("{}", {"rows": 1}),
        ("{}/{{rank}}", {"rows": 1}),
        ("{}", {"where": "ps"}),
        ("{}", {"where": "ps", "asynchronous": False}),
    ],
)
def test_other_jobs_resume_exactly(run, tmp_path, folder, options):
    for whole, resumed in run(programs.resume, folder=folder.format(tmp_path), **options):
        np.testing.assert_equal(resumed, whole)


@pytest.mark.full
def test_verify_resume():
    assert_resumes_exactly(programs.make_state, 2, 3, num_workers=2)


@pytest.mark.full
@pytest.mark.parametrize("job", JOBS)
def test_checkpoints_move_between_jobs(run, trained, tmp_path, job):
    source, expected, _ = trained
    for number, options in enumerate([JOBS[job], {"where": "one device"}, JOBS[job], JOBS["2 workers"]]):
        target = f"{tmp_path}/{number}" + ("/{rank}" if number == 2 else "")
        for values in run(programs.carry, source=source, target=target, **options):
            np.testing.assert_equal(values, expected)
        directory = CheckpointDirectory(target.format(rank=0))
        (record,) = directory.records()
        assert directory.check(record, deep=True) is None
        prefix, source = f"{record.path}/state", target
        keys = [one.name for one in record.manifest.tensors if one.shape == (programs.ROWS, 3)]
        assert {max(part.stop - part.start for part in stored_slices(prefix)[key]) for key in keys} == {64}
        plain = [tf.train.load_checkpoint(prefix).get_tensor(key).tobytes() for key in keys]
        assert sorted(plain) == sorted(v.tobytes() for v in expected if v.shape == (programs.ROWS, 3))


def write_slices(prefix, table, ranges):
    specs = [f"{len(table)} 3 {start},{stop - start}:0,3" for start, stop in ranges]
    parts = [table[start:stop] for start, stop in ranges]
    tf.raw_ops.SaveV2(prefix=prefix, tensor_names=["t"] * len(parts), shape_and_slices=specs, tensors=parts)


@pytest.mark.parametrize("cuts", [[], [600_000], [63, 64, 8191, 8192, 2**20 - 1, 2**20]])
def test_shards_restore_from_whole_tensors_and_from_any_slices(tmp_path, cuts):
    table, prefix = np.arange(3_300_000, dtype="float32").reshape(-1, 3), str(tmp_path / "state")
    write_slices(prefix, table, list(zip([0, *cuts], [*cuts, len(table)], strict=True)))
    layout = RowLayout.interleaved(len(table), 3)
    shard = shards.Shard(tf.Variable(tf.zeros((layout.shard_sizes[1], 3))), layout, 1)
    before = shard.entry("t")
    shards.restore([(shard, stored_slices(prefix)["t"])])
    np.testing.assert_array_equal(shard.variable, rows_of_shard(table, layout, 1))
    assert not before.read().numpy().any()


@pytest.mark.parametrize("dtype", ["float32", "float64", "bfloat16", "float16", "int64"])
@pytest.mark.parametrize("row", [(), (3,), (4,), (2, 2)])
def test_rows_are_overwritten_in_the_variable_and_not_in_a_snapshot(dtype, row):
    shard = shards.Shard(tf.Variable(tf.zeros((5, *row), dtype)), RowLayout.contiguous([5]), 0)
    before, expected = shard.entry("t"), np.zeros((5, *row))
    expected[2:4] = np.arange(1, 1 + expected[2:4].size).reshape(2, *row)
    shard.assign_rows(2, tf.cast(expected[2:4], dtype))
    np.testing.assert_array_equal(tf.cast(shard.variable, "float64"), expected)
    assert not tf.cast(before.read(), "float64").numpy().any()


def test_missing_rows_are_an_error(tmp_path):
    write_slices(str(tmp_path / "state"), np.ones((9, 3)), [(0, 3), (6, 9)])
    with pytest.raises(tf.errors.DataLossError, match="Rows of t are missing"):
        stored_slices(str(tmp_path / "state"))


@pytest.mark.ci_cases("{rank}-relay-1")
@pytest.mark.parametrize(
    ("folder", "fault", "rank"),
    [("0", "write", 1), ("{rank}", "write", 1), ("{rank}", "relay", 0), ("{rank}", "relay", 1)],
)
def test_a_failed_save_raises_on_all_workers_and_commits_nothing(run, tmp_path, folder, fault, rank):
    for message in run(programs.fail_second_save, folder=f"{tmp_path}/{folder}", fault=fault, rank=rank):
        assert "Step 2 was not saved" in message
    assert [record.step for record in CheckpointDirectory(tmp_path / "0").records()] == [1, 3]
    assert len({path.name for path in (tmp_path / "0").iterdir()} - {"checkpoint"}) == 2


def test_all_workers_learn_of_a_non_finite_shard(run, tmp_path):
    assert (
        run(programs.diverge_on_one_worker, folder=str(tmp_path))
        == [["items/embeddings is not finite", [1]]] * 2
    )


@pytest.mark.full
def test_a_damaged_shard_makes_all_workers_use_the_previous_checkpoint(run, tmp_path):
    source = str(tmp_path / "source")
    run(programs.resume, folder=source)
    last = max((tmp_path / "source").glob("checkpoint-*/state.data-*"))
    last.write_bytes(bytes(last.stat().st_size))
    state = programs.make_state("one device")
    programs.manager_of(state, source).restore_or_initialize(2)
    for values in run(programs.carry, source=source, target=str(tmp_path / "target")):
        np.testing.assert_equal(values, programs.values_of(state))


@pytest.mark.full
def test_a_worker_that_exits_during_a_save_leaves_the_previous_checkpoint(run, tmp_path):
    with pytest.raises(WorkerJobError, match="PeerLostError"):
        run(programs.fail_second_save, folder=str(tmp_path), fault="exit", rank=1)
    assert (
        programs.manager_of(programs.make_state("one device"), str(tmp_path)).restore_or_initialize().step
        == 1
    )
