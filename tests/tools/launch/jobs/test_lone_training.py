"""`tfdist-ext run` fails, and names `tfdist-ext train`, if each worker trains a model of its own."""

import os
import subprocess
import sys

import pytest

pytestmark = pytest.mark.processes
LAUNCHER = [sys.executable, "-m", "tfdist_ext"]
TRAIN = """
import sys, numpy as np, tensorflow as tf, keras
def train():
    model = keras.Sequential([keras.Input((1,)), keras.layers.Dense(1)])
    model.compile("sgd", "mse")
    model.fit(np.ones((4, 1)), np.ones((4, 1)), verbose=0)
    print("trained", file=sys.stderr)
"""
full = pytest.mark.full


def run(folder, source, *command, workers=2, code=0, **variables):
    (folder / "script.py").write_text(source)
    command = [
        *LAUNCHER,
        "run",
        "--workers",
        str(workers),
        "--",
        *(command or [sys.executable, "script.py", "-x"]),
    ]
    done = subprocess.run(
        command, cwd=folder, env={**os.environ, **variables}, capture_output=True, text=True, timeout=600
    )
    assert done.returncode == code, done
    return (done.stdout + done.stderr).splitlines()


def hints(lines):
    return [line for line in lines if "tfdist-ext train" in line]


@full
def test_a_plain_script_fails_when_it_starts_to_train(tmp_path):
    lines = run(tmp_path, TRAIN + "train(); train()", code=1)
    hint = hints(lines)[0]
    assert "separate model" in hint and hint.endswith("tfdist-ext train script.py -x")
    assert not any("worker:0" in line and "trained" in line for line in lines)


@full
def test_separate_models_can_be_requested(tmp_path):
    assert not hints(run(tmp_path, TRAIN + "train()", TFDIST_EXT_INDEPENDENT_TASKS="1"))


@full
@pytest.mark.parametrize(
    ("source", "workers", "code"),
    [
        ("with tf.distribute.MirroredStrategy().scope(): train()", 2, 1),
        ("train(); import tfdist_ext; tfdist_ext.MultiWorkerMirroredStrategy()", 2, 0),
        ('s = tf.distribute.MultiWorkerMirroredStrategy(); train(); s.reduce("sum", 1.0, None)', 2, 0),
        ("train()", 1, 0),
        ("import os; print(os.environ['TF_CONFIG']); train()", 2, 0),
    ],
    ids=["strategy of one process", "baseline first", "stock strategy", "one worker", "own division"],
)
def test_only_separate_models_are_reported(tmp_path, source, workers, code):
    assert bool(hints(run(tmp_path, TRAIN + source, workers=workers, code=code))) == bool(code)


@full
@pytest.mark.parametrize("arguments", [["selftest"], ["train", "script.py"]])
def test_the_commands_of_the_package_are_not_reported(tmp_path, arguments):
    assert not hints(run(tmp_path, TRAIN + "train()", *LAUNCHER, *arguments))


def test_the_users_own_customization_and_path_stay(tmp_path):
    (tmp_path / "own").mkdir()
    (tmp_path / "own" / "sitecustomize.py").write_text("MARK = 'own'")
    source = "import sys, sitecustomize; print(sitecustomize.MARK, sys.path[1], 'tfdist_ext' in sys.modules)"
    lines = run(tmp_path, source, PYTHONPATH=str(tmp_path / "own"))
    assert sum(line.endswith(f"own {tmp_path / 'own'} False") for line in lines) == 2
