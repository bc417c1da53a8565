"""Both file formats give the same examples, and the whole job resumes and exports under both strategies."""

import argparse
import gzip
import pathlib
import re
import subprocess
import sys

import numpy as np
import pyarrow.parquet
import pytest
import tensorflow as tf

from examples.click_ranking import quality
from examples.click_ranking.criteo import files, tasks
from examples.click_ranking.criteo.model import build_model
from tfdist_ext.checkpoint import TrainingCheckpointManager, TrainingState

pytestmark = pytest.mark.usefixtures("preloaded_python")
SERVE = """
import sys, numpy as np, tensorflow as tf
rows = [line.rstrip("\\n").split("\\t") for line in open("test.tsv")]
model = tf.saved_model.load("export")
counts, categories = [[float(v or 0) for v in row[1:14]] for row in rows], [row[14:] for row in rows]
np.save("served.npy", [model.serve(tf.constant(counts), tf.constant(categories))[:, 0], [float(r[0]) for r in rows]])
assert "tfdist_ext._src.layers" not in sys.modules
"""


def examples_of(path, shard=(1, 0)):
    return np.vstack(
        [np.hstack([y, x["counts"], x["ids"]]) for x, y in files.read([str(path)], 100, 997, shard)]
    )


@pytest.mark.full
def test_all_formats_and_their_shards_hold_the_same_examples(tmp_path):
    for name in ("a.tsv", "a.parquet"):
        files.generate(tmp_path / name, 2500, seed=0)
    (tmp_path / "a.gz").write_bytes(gzip.compress((tmp_path / "a.tsv").read_bytes().replace(b"\n", b"\r\n")))
    expected = examples_of(tmp_path / "a.tsv")
    assert expected.shape == (2500, 40)
    for path in tmp_path.iterdir():
        np.testing.assert_array_equal(examples_of(path), expected)
        ids = np.vstack([examples_of(path, (2, index)) for index in range(2)])[:, 14:]
        assert sorted(ids.tolist()) == sorted(expected[:, 14:].tolist())


def test_parquet_columns_may_hold_nan_and_bytes_that_are_not_utf8(tmp_path):
    def examples(labels):
        words = pyarrow.array([b"\xff\xfe", None])
        categories = [words, words.dictionary_encode(), words.cast(pyarrow.binary(2)), [7.0, np.nan]]
        columns = [labels, *[[3.0, np.nan]] * 13, *categories, *[[7, None]] * 22]
        pyarrow.parquet.write_table(pyarrow.table(columns, list(map(str, range(40)))), tmp_path / "a.parquet")
        return examples_of(tmp_path / "a.parquet")

    binary, seven, missing = tf.strings.to_hash_bucket_fast([b"\xff\xfe", b"7", b""], 997).numpy()
    expected = [[1, *[np.log(4)] * 13, *[binary] * 3, *[seven] * 23], [0, *[0] * 13, *[missing] * 26]]
    np.testing.assert_allclose(examples([1, 0]), expected, rtol=1e-6)
    with pytest.raises(tf.errors.InvalidArgumentError, match="without a label"):
        examples([1.0, np.nan])


@pytest.mark.full
@pytest.mark.parametrize(
    ("strategy", "file_format", "num_steps"), [("workers", "tsv", 128), ("servers", "parquet", 256)]
)
def test_the_job_resumes_and_serves_what_the_evaluator_measured(strategy, file_format, num_steps, tmp_path):
    flags = f"--strategy {strategy} --format {file_format} --examples 16384 --table-rows 1000 --batch-size 64"
    flags += f" --save-every 64 --kill-at-step 70 --directory {tmp_path}"
    command = [sys.executable, "-m", "examples.click_ranking.criteo", *flags.split()]
    done = subprocess.run(
        command, cwd=pathlib.Path(__file__).parents[3], capture_output=True, text=True, timeout=900
    )
    assert done.returncode == 0, done.stdout + done.stderr
    assert "resumed from step 64" in done.stdout
    step, auc = re.findall(r"step (\d+): log-loss .*, AUC (.*)", done.stdout)[-1]
    assert int(step) == num_steps and float(auc) > 0.7
    files.generate(tmp_path / "test.tsv", 8192, seed=1)
    subprocess.run([sys.executable, "-c", SERVE], cwd=tmp_path, check=True, timeout=300)
    # Keras approximates the AUC with 200 thresholds.
    assert quality.area_under_curve(*np.load(tmp_path / "served.npy")) == pytest.approx(float(auc), abs=2e-3)


@pytest.mark.full
@pytest.mark.parametrize("strategy", ["workers", "servers"])
@pytest.mark.parametrize("file_format", ["tsv", "parquet"])
def test_a_damaged_example_stops_the_job_with_one_error(strategy, file_format, tmp_path):
    good, bad = tmp_path / f"good.{file_format}", tmp_path / f"bad.{file_format}"
    files.generate(good, 4096, seed=0)
    if file_format == "tsv":
        lines = good.read_text().splitlines(keepends=True)
        bad.write_text("".join([*lines[:2999], "-1" + lines[2999][1:], *lines[3000:]]))
    else:
        table = pyarrow.parquet.read_table(good).set_column(0, "label", [[0] * 2999 + [-1] * 1097])
        pyarrow.parquet.write_table(table, bad, row_group_size=2048)
    flags = f"--strategy {strategy} --train {bad} --test {good} --table-rows 100 --directory {tmp_path}"
    command = [sys.executable, "-m", "examples.click_ranking.criteo", *flags.split()]
    done = subprocess.run(
        command, cwd=pathlib.Path(__file__).parents[3], capture_output=True, text=True, timeout=900
    )
    output = done.stdout + done.stderr
    assert done.returncode == 2, output
    (message,) = set(re.findall("error: (Cannot read .*)", output))
    unit = "line" if file_format == "tsv" else "row"
    assert message.startswith(f"Cannot read {bad}, {unit} 3000: label is `-1`")
    assert "Traceback" not in output and "restarting" not in output, output
    assert not (tmp_path / "export").exists()


@pytest.mark.full
def test_a_model_with_a_non_finite_weight_is_not_exported(tmp_path):
    options = argparse.Namespace(table_rows=10, directory=tmp_path, checkpoints=f"{tmp_path}/checkpoints")
    options.table_dtypes, options.test = ["float32"], None
    model = build_model(options.table_rows)
    model.get_layer("categories").assign("C26", [9], np.full((1, 16), np.nan))
    manager = TrainingCheckpointManager(TrainingState(model, allow_missing=["input"]), options.checkpoints)
    manager.save()
    manager.wait()
    with pytest.raises(FloatingPointError, match="C26.* contains NaN"):
        tasks.export(options)
    assert not (tmp_path / "export").exists()
