"""The daily job continues from the previous day, resumes within a day, and serves what it has measured."""

import pathlib
import re
import subprocess
import sys

import numpy as np
import pytest
import tensorflow as tf

from examples.click_ranking import quality
from examples.click_ranking.criteo import files
from examples.click_ranking.criteo.daily import compare, drift, journal, tasks
from examples.click_ranking.criteo.daily.__main__ import create_parser
from examples.click_ranking.criteo.daily.model import Table, build_model, inputs_of
from examples.click_ranking.criteo.job_test import SERVE
from tfdist_ext._src.checkpoint.stores.opening import open_directory
from tfdist_ext.checkpoint import warm_start

pytestmark = pytest.mark.usefixtures("preloaded_python")


def run(flags, module="daily", status=0):
    command = [sys.executable, "-m", f"examples.click_ranking.criteo.{module}", *flags.split()]
    done = subprocess.run(
        command, cwd=pathlib.Path(__file__).parents[4], capture_output=True, text=True, timeout=900
    )
    assert done.returncode == status, done.stdout + done.stderr
    return done.stdout + done.stderr


def test_a_fifth_of_the_ids_of_a_large_column_expire_every_day_and_c26_starts_on_day_3():
    (second, _), (third, _) = drift.sample(2, 3000), drift.sample(3, 3000)
    assert set(second[14]) == set(third[14])
    # The popular IDs of one day would almost surely occur on the next one.
    popular = [ids[counts >= 15] for ids, counts in (np.unique(c, return_counts=True) for c in second[30:39])]
    expired = np.concatenate([~np.isin(*pair) for pair in zip(popular, third[30:39], strict=True)])
    assert expired.mean() == pytest.approx(0.2, abs=0.03)
    assert (second[39].count(), third[39].count()) == (0, 3000)


def test_equal_strings_in_two_columns_are_different_ids():
    ids = Table(columns=[0, 25], rows=10, min_count=1).ids_of(tf.fill([1, 26], "a"))
    assert ids.numpy().tolist() == [[b"0:a", b"25:a"]]


@pytest.mark.parametrize(("min_count", "num_maps"), [(None, 0), (1, 1), (2, 2)])
def test_memory_includes_the_slots_and_every_map(min_count, num_maps):
    # 1,000 rows need 2,048 buckets at a load of at most 0.7.
    expected = 1000 * 16 * 4 * 2 + num_maps * (1000 * 24 + 2048 * 12)
    assert compare.num_bytes(Table(columns=[0], rows=1000, min_count=min_count)) == expected


@pytest.mark.full
def test_a_day_starts_from_the_rows_and_slots_of_the_previous_one_also_with_a_new_table(tmp_path):
    options = create_parser("").parse_args(["--directory", str(tmp_path), "--min-count", "1"])
    paths = drift.generate(tmp_path, 3, 1024)
    for path, options.capacity in ((paths[1], 26_000), (paths[2], 52_000)):
        options.days = [path]
        tasks.train(tf.distribute.get_strategy(), options)
    days = journal.read(tmp_path)
    assert [table.columns for table in days[1].tables] == [list(range(25)), [25]]
    ids = [
        {(c, i) for c, column in enumerate(drift.sample(d, 1024)[0][14:39]) for i in column} for d in (2, 3)
    ]
    assert [day.statistics["table_C1"]["occupied"] for day in days] == [len(ids[0]), len(ids[0] | ids[1])]
    models = [build_model(day.tables) for day in days]
    for model, day in zip(models, days, strict=True):
        model.compile("adagrad", "binary_crossentropy")
        warm_start(model, tmp_path / day.checkpoints, slots=True)
    assert [int(model.optimizer.iterations) for model in models] == [2, 4]
    expired = tf.constant([f"{column}:{name}" for column, name in ids[0] - ids[1]])
    before, after = (model.get_layer("table_C1")(expired).numpy() for model in models)
    assert before.any(axis=1).all()
    np.testing.assert_array_equal(after, before)
    # The job measured the first model after it had added a table. Keras approximates the AUC with thresholds.
    features, labels = next(iter(files.read(paths[2:], 1024, None)))
    predicted = models[0](inputs_of(days[0].tables, features)).numpy()[:, 0]
    assert days[1].auc == pytest.approx(quality.area_under_curve(predicted, labels.numpy()[:, 0]), abs=2e-3)


@pytest.mark.full
def test_a_large_table_is_saved_incrementally_and_forgets_ids(tmp_path):
    first, second = drift.generate(tmp_path, 2, 1024)
    gone, kept = sorted(set(drift.sample(1, 1024)[0][38]) - set(drift.sample(2, 1024)[0][38]))[:2]
    flags = f"--directory {tmp_path} --days {first} {second} --min-count 1 --save-every 1 --forget C25={gone}"
    tasks.train(tf.distribute.get_strategy(), create_parser("").parse_args(flags.split()))
    day = journal.read(tmp_path)[1]
    warm_start(model := build_model(day.tables), tmp_path / day.checkpoints)
    assert list(model.get_layer("table_C1").contains(tf.constant([f"24:{gone}", f"24:{kept}"]))) == [
        False,
        True,
    ]
    assert open_directory(tmp_path / day.checkpoints).newest_first()[0].bases


@pytest.mark.full
@pytest.mark.parametrize(("strategy", "num_steps"), [("workers", 32), ("servers", 64)])
def test_the_job_resumes_trains_only_new_days_and_serves_what_it_measures(strategy, num_steps, tmp_path):
    _, first, second = drift.generate(tmp_path, 3, 32768)
    flags = f"--strategy {strategy} --directory {tmp_path} --capacity 20000 --batch-size 512 --save-every 16"
    output = run(f"{flags} --days {first} --kill-at-step 20 --test {second}")
    assert re.findall(r"day (\d): training on .* from step (\d+)", output) == [("1", "0"), ("1", "16")]
    files.write(tmp_path / "test.tsv", drift.sample(3, 32768)[0])
    subprocess.run([sys.executable, "-c", SERVE], cwd=tmp_path, check=True, timeout=300)
    served = quality.area_under_curve(*np.load(tmp_path / "served.npy"))
    exports = re.findall(r"exported to .*: (.*) tables, (.*) MB, AUC (.*)", output)
    assert [dtype for dtype, _, _ in exports] == ["float32", "float16", "int8"]
    assert float(exports[0][1]) > float(exports[1][1]) > float(exports[2][1])
    assert [float(auc) for _, _, auc in exports] == pytest.approx([served] * 3, abs=1e-3)

    output = run(f"{flags} --days {first} {second}")
    assert re.findall(r"day (\d): training on .* from step (\d+)", output) == [("2", "0")]
    day = journal.read(tmp_path)[1]
    # Keras approximates the AUC with thresholds.
    assert served > 0.6 and day.auc == pytest.approx(served, abs=1e-3) and f"{day.auc:.4f}" in output
    counts = day.statistics["table_C1"]
    assert counts["evictions"] > 0 and counts["occupied"] == counts["admissions"] - counts["evictions"]
    assert day.statistics["table_C26"]["occupied"] > 0
    assert warm_start(build_model(day.tables), tmp_path / day.checkpoints).step == num_steps
    subprocess.run([sys.executable, "-c", SERVE], cwd=tmp_path, check=True, timeout=300)
    # The new export has been trained on these examples.
    assert quality.area_under_curve(*np.load(tmp_path / "served.npy")) > served


@pytest.mark.full
@pytest.mark.parametrize("strategy", ["workers", "servers"])
def test_a_damaged_day_stops_the_job_with_one_error_and_is_not_recorded(strategy, tmp_path):
    good, bad = map(pathlib.Path, drift.generate(tmp_path, 2, 512, ".tsv"))
    # The damage is after the examples in which the job looks for new columns, so the evaluation finds it.
    lines = bad.read_text().splitlines(keepends=True) * 40
    bad.write_text("".join([*lines[:-1], "-1" + lines[-1][1:]]))
    output = run(f"--strategy {strategy} --directory {tmp_path} --days {good} {bad}", status=2)
    (message,) = set(re.findall("error: (Cannot read .*)", output))
    assert message.startswith(f"Cannot read {bad}, line 20480: label is `-1`")
    assert "Traceback" not in output and "restarting" not in output, output
    assert [day.pattern for day in journal.read(tmp_path)] == [str(good)]


@pytest.mark.full
def test_the_comparison_gives_hashing_the_same_memory():
    output = run("--capacities 5000 --num-days 3 --examples 4096 --batch-size 128", "daily.compare")
    dynamic, hashing = (
        re.search(rf"{name} +(.*)", output)[1].split() for name in ("DynamicEmbedding", "hashing")
    )
    best = float(re.search("true probabilities .* (.*)", output)[1])
    assert int(hashing[0]) > int(dynamic[0]) and hashing[1] == dynamic[1]
    assert 0.55 < float(dynamic[-1]) < best and 0.55 < float(hashing[-1]) < best
