"""A restart with other input skips no example. The right values are counts of how often each was trained on."""

import shutil

import numpy as np
import pytest
import tensorflow as tf

from tests.checkpoint.long_jobs.counting import NUM_IDS, restart, train, write_files
from tests.support.tiers import short
from tfdist_ext._src.checkpoint.state.input_description import describe
from tfdist_ext.checkpoint import TrainingCheckpointManager, TrainingState

pytestmark = pytest.mark.processes


def counts(*runs):
    """Expands pairs of a count and the number of examples that have it."""
    expanded = [count for count, number in runs for _ in range(number)]
    return expanded + [0] * (NUM_IDS - len(expanded))


TWICE = counts((2, 24))
# The step of the interruption, the settings before and after it, and those of both runs.
EXACT = {
    "smaller batches": (2, {"batch": 8}, {"batch": 4}, {}),
    "larger batches": (2, {"batch": 4}, {"batch": 8}, {}),
    "shuffled, second epoch": (4, {"batch": 8}, {"batch": 2}, {"seed": 1}),
    "unknown length": (4, {"batch": 8}, {"batch": 4}, {"limit": 99}),
    "after the last batch of unknown length": (3, {"batch": 10}, {"batch": 5}, {"limit": 99}),
    "generator": (4, {"batch": 8}, {"batch": 4}, {"source": "generator"}),
    "saved iterator": (2, {"batch": 8}, {"batch": 4}, {"position": "iterator"}),
    "repeated examples": (
        4,
        {"batch": 8, "steps_per_epoch": 3},
        {"batch": 4, "steps_per_epoch": 6},
        {"repeat": "examples", "seed": 1},
    ),
    "repeated batches": (
        4,
        {"batch": 10, "steps_per_epoch": 3},
        {"batch": 5, "steps_per_epoch": 5},
        {"repeat": "batches"},
    ),
    "only speed": (2, {}, {"speed": True}, {"seed": 1}),
}
REPEATED = {
    "no common boundary": (
        5,
        {"batch": 4},
        {"batch": 8},
        counts((2, 16), (3, 4), (2, 4)),
        "batch size (from 4 to 8)",
    ),
    "more examples": (2, {}, {"size": 32}, counts((3, 8), (2, 24)), "length (from 6 to 8 batches)"),
    "filter": (2, {"limit": 16}, {"limit": 20}, counts((3, 8), (2, 12)), "transformations"),
    "shorter generator": (
        5,
        {"source": "generator"},
        {"source": "generator", "size": 8},
        counts((3, 8), (1, 12)),
        "ends before",
    ),
    "longer generator": (
        8,
        {"source": "generator"},
        {"source": "generator", "size": 40},
        counts((2, 24), (1, 16)),
        "grown",
    ),
}


@pytest.mark.parametrize("case", short(["repeated examples"], EXACT))
def test_training_continues_at_the_same_example(case, tmp_path):
    step, before, after, both = EXACT[case]
    assert restart(tmp_path, step, before, after, **both) == (TWICE, [])


@pytest.mark.full
@pytest.mark.parametrize("case", REPEATED)
def test_other_changes_warn_once_and_skip_nothing(case, tmp_path):
    step, before, after, expected, change = REPEATED[case]
    found, (warning,) = restart(tmp_path, step, before, after)
    assert found == expected and change in warning


@pytest.mark.full
def test_another_seed_replays_the_epoch(tmp_path):
    found, (warning,) = restart(tmp_path, 2, {"seed": 1}, {"seed": 2})
    assert sorted(found[:24]) == [2] * 16 + [3] * 8 and "shuffle seed" in warning


@pytest.mark.full
@pytest.mark.parametrize("folder", ["monday", "tuesday"])
def test_a_job_that_died_on_other_files_reads_all_of_the_new_ones(folder, tmp_path):
    train(tmp_path / "job", epochs=1, interrupt_at=5, files=write_files(tmp_path / "monday", range(24)))
    found, (warning,) = train(tmp_path / "job", epochs=1, files=write_files(tmp_path / folder, range(24, 48)))
    assert found == counts((1, 20), (0, 4), (1, 24)) and "the files" in warning


@pytest.mark.full
def test_a_copy_of_the_files_is_the_same_input(tmp_path):
    files = write_files(tmp_path / "first", range(24))
    shutil.copytree(tmp_path / "first", tmp_path / "second")
    copies = [name.replace("first", "second") for name in files]
    assert restart(tmp_path / "job", 4, {"files": files}, {"files": copies}) == (TWICE, [])


@pytest.mark.full
@pytest.mark.parametrize("repeat", [None, "examples"])
def test_daily_files_need_no_warning(repeat, tmp_path):
    for day, ids in enumerate([range(8), range(8, 40), range(40, 48)]):
        files = write_files(tmp_path / f"day-{day}", ids)
        steps = repeat and len(ids) // 4
        found, warnings = train(
            tmp_path / "job", epochs=day + 1, files=files, repeat=repeat, steps_per_epoch=steps
        )
        assert not warnings
    assert found == counts((1, 48))


def loaded(number, folder):
    path = folder / f"day-{number}"
    if not path.exists():
        tf.data.Dataset.range(number, 20).save(str(path))
    return tf.data.Dataset.load(str(path))


def filtered_by_table(number, folder):
    table = tf.lookup.StaticHashTable(
        tf.lookup.KeyValueTensorInitializer(np.int64([number]), np.int64([1])), 0
    )
    return tf.data.Dataset.range(9).filter(lambda one: table.lookup(one) > 0)


slices = tf.data.Dataset.from_tensor_slices
PIPELINES = {
    "load": loaded,
    "table": filtered_by_table,
    "rebatch": lambda number, _: tf.data.Dataset.range(24).batch(12).rebatch(number).repeat(),
    "gather": lambda number, _: (
        slices(np.arange(9)).batch(3).map(lambda i: tf.gather(np.arange(9) * number, i))
    ),
    "ragged": lambda number, _: slices(tf.ragged.constant([[number], [2, 3]])),
    "sparse": lambda number, _: slices(tf.sparse.from_dense([[number, 0], [0, 3]])),
    "choose": lambda number, _: tf.data.Dataset.choose_from_datasets(
        [slices(np.arange(40)), slices(-np.arange(40))], slices(np.int64([0, number % 2])).repeat(9)
    ),
}


@pytest.mark.parametrize("name", PIPELINES)
def test_a_description_changes_with_the_examples_and_only_then(name, tmp_path):
    first, same, other = (describe(PIPELINES[name](number, tmp_path)) for number in (1, 1, 2))
    assert first == same and set(other.changes_since(first)) - {"length", "values"}


def custom_loop(directory, dataset, epochs, last_step=None):
    state, seen = TrainingState(dataset=dataset, marker=tf.Variable(0)), []
    manager = TrainingCheckpointManager(state, directory)
    manager.restore_or_initialize()
    for epoch in range(state.epoch, epochs):
        state.epoch = epoch
        for batch in state.dataset:
            seen += batch.numpy().tolist()
            state.step += 1
            if state.step == last_step:
                manager.save(wait=True)
                manager.wait()
                return seen
    state.epoch = epochs
    manager.save(wait=True)
    manager.wait()
    return seen


def test_a_custom_loop_continues_with_other_batches_more_epochs_and_new_data(tmp_path, warnings):
    numbers = tf.data.Dataset.range(12)
    assert custom_loop(tmp_path, numbers.batch(4), 1, last_step=1) == [0, 1, 2, 3]
    assert custom_loop(tmp_path, numbers.batch(2), 1) == list(range(4, 12))
    assert custom_loop(tmp_path, numbers.batch(2), 2) == list(range(12))
    assert custom_loop(tmp_path, tf.data.Dataset.range(20, 26).batch(2), 3) == list(range(20, 26))
    assert not warnings


@pytest.mark.full
@pytest.mark.parametrize("case", [name for name in EXACT if name != "saved iterator"])
@pytest.mark.parametrize("where", ["two workers", "parameter servers"])
def test_distributed_training_continues_at_the_same_example(where, case, worker_pool, chiefs, tmp_path):
    step, before, after, both = EXACT[case]
    pool, num_workers = (worker_pool, 2) if where == "two workers" else (chiefs, 1)
    arguments = {
        "directory": str(tmp_path),
        "step": step,
        "before": before,
        "after": after,
        "where": where,
        **both,
    }
    for found, warnings in pool.run(restart, num_workers=num_workers, timeout_seconds=300, **arguments):
        assert (found, warnings) == (TWICE, [])


@pytest.mark.full
@pytest.mark.parametrize(("num_workers", "batch"), [(2, 2), (1, 4)])
def test_input_that_was_sharded_by_file_is_replayed(num_workers, batch, worker_pool, tmp_path):
    arguments = {
        "directory": str(tmp_path / "job"),
        "files": write_files(tmp_path / "data", range(24)),
        "where": "two workers",
        "by_file": True,
    }
    worker_pool.run(train, timeout_seconds=300, interrupt_at=2, **arguments)
    for found, (warning,) in worker_pool.run(
        train, num_workers=num_workers, timeout_seconds=300, batch=batch, **arguments
    ):
        assert sorted(found[:24]) == [2] * 16 + [3] * 8 and "starts over" in warning
