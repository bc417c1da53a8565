"""`tfdist-ext run --report`, `report` and `top` on a run of two workers."""

import json
import subprocess
import sys

import pytest

from tests.support import preloaded

pytestmark = pytest.mark.processes
PROGRAM = """
import keras, numpy as np, tfdist_ext

strategy = tfdist_ext.MultiWorkerMirroredStrategy()
with strategy.scope():
    model = keras.Sequential([keras.Input((4,)), keras.layers.Dense(1)])
    class Nested(keras.metrics.MeanSquaredError):
        def result(self):
            return {"inner": super().result()}
    model.compile("sgd", "mse", metrics=[Nested()])
x = np.ones((64, 4), "float32")
model.fit(x, x[:, :1], batch_size=8, epochs=2, verbose=0)
import tensorflow as tf
for save, url in ((model.save, "ram://run/model.keras"), (model.save_weights, "ram://run/model.weights.h5")):
    save(url)
    assert tf.io.gfile.stat(url).length
"""


def command(*arguments):
    return subprocess.run(
        [sys.executable, "-m", "tfdist_ext", *arguments],
        capture_output=True,
        text=True,
        timeout=120,
    )


@pytest.fixture(scope="module")
def run_directory(tmp_path_factory):
    folder = tmp_path_factory.mktemp("run")
    (folder / "train.py").write_text(PROGRAM)
    script = [sys.executable, str(folder / "train.py")]
    with preloaded.everywhere():
        done = command("run", "--workers", "2", "--report", str(folder / "two"), "--", *script)
    assert done.returncode == 0, done.stderr
    assert (
        "2 workers under MultiWorkerMirroredStrategy: 16 updates and 128 examples"
        in done.stdout + done.stderr
    )
    return folder / "two"


def test_a_run_leaves_its_report(run_directory):
    summary = json.loads((run_directory / "report.json").read_text())
    assert (summary["updates"], summary["rows"], len(summary["epochs"])) == (16, 128, 2)
    assert [process["program"] for process in summary["processes"]] == ["train.py"] * 2
    assert {task: one["count"] for task, one in summary["split"].items()} == {"worker:0": 16, "worker:1": 16}
    assert [len(startups) for startups in summary["startups"].values()] == [1, 1]
    assert "Run of train.py" in (run_directory / "report.html").read_text()
    assert json.loads((run_directory / "trace.json").read_text())["traceEvents"]


def test_a_report_is_made_again_with_prices_and_another_run(run_directory, tmp_path):
    (tmp_path / "prices.json").write_text('{"worker": 3600}')
    flags = ["--prices", str(tmp_path / "prices.json"), "--one-device", str(run_directory)]
    done = command("report", str(run_directory), *flags)
    assert done.returncode == 0 and "report.html" in done.stdout
    summary = json.loads((run_directory / "report.json").read_text())
    # A unit a second for each of two workers.
    assert summary["cost"]["total"] == pytest.approx(2 * summary["seconds"])
    assert f"Cost: {summary['cost']['total']:.4g} in total" in done.stdout
    assert summary["scaling"]["speed_up"] == pytest.approx(1.0)


@pytest.mark.full
def test_two_runs_are_compared(run_directory):
    done = command("report", "--compare", str(run_directory), str(run_directory))
    (line,) = [line for line in done.stdout.splitlines() if line.startswith("examples/s  ")]
    assert done.returncode == 0 and line.split()[-1] == "1.00"


@pytest.mark.full
def test_top_shows_the_tasks(run_directory):
    done = command("top", "--once", str(run_directory))
    assert done.returncode == 0 and "worker:0" in done.stdout and "worker:1" in done.stdout


@pytest.mark.parametrize(
    "arguments", [["report", "nowhere"], ["top", "nowhere"], ["report", "--compare", "a", "b"]]
)
def test_a_folder_without_records_is_one_sentence(arguments, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    done = command(*arguments)
    assert (
        done.returncode == 1 and "tfdist-ext run --report" in done.stderr and "Traceback" not in done.stderr
    )


def test_report_wants_one_folder_or_two():
    done = command("report")
    assert done.returncode == 2 and "specify one run directory" in done.stderr


def test_a_metric_with_a_dictionary_result_is_reported(run_directory):
    logs = json.loads((run_directory / "report.json").read_text())["epochs"][0]["logs"]
    assert logs["inner"] == pytest.approx(logs["loss"])
