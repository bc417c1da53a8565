"""`tfdist-ext tune`, its settings and TFDIST_EXT_XLA on a host with GPUs."""

import json
import os
import pathlib
import re
import sys
from unittest import mock

import keras
import numpy as np
import pytest

import tfdist_ext
from tests.support.gpu_emulator import traffic
from tfdist_ext._src.tools.launch.tuning.measurement import Measurement
from tfdist_ext._src.tools.launch.tuning.settings import Settings
from tfdist_ext._src.tools.launch.tuning.trial import PythonCommand, run_trial

pytestmark = pytest.mark.processes
LAUNCHER = ["-m", "tfdist_ext"]
COMMAND = [sys.executable, "train.py"]
# The gradients are just above 1 MiB, so that one other bucket size is tried.
SCRIPT = """
import os, keras, numpy as np, tensorflow as tf, tfdist_ext
{before}
with tfdist_ext.{strategy}.scope():
    model = keras.Sequential([keras.Input((512,)), keras.layers.Dense(512), keras.layers.Dense(1)])
    model.compile("sgd", "mse")
model.fit(np.ones((32, 512), "float32"), np.ones(32, "float32"), batch_size=8, verbose=0)
print("XLA:", model.jit_compile, "GPUs:", len(tf.config.get_visible_devices("GPU")))
"""
PACKS = "tf.distribute.experimental.CommunicationOptions(bytes_per_pack=99)"
full = pytest.mark.full


@pytest.fixture(autouse=True)
def in_tmp_path(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def write(before="", strategy="strategy_from_environment()"):
    pathlib.Path("train.py").write_text(SCRIPT.format(before=before, strategy=strategy))


def trial(gpus, num_gpus=2, **settings):
    with gpus.environment(num_gpus):
        return run_trial(PythonCommand.of(COMMAND), Settings(**settings), seconds=0.1, timeout_seconds=300)


def large_kernels(variable, jit_compile):
    with mock.patch.dict(os.environ, TFDIST_EXT_XLA=variable), tfdist_ext.MirroredStrategy().scope():
        # Large enough for the update of RMSprop to be compiled on its own.
        model = keras.Sequential([keras.Input((512,)), keras.layers.Dense(512)])
        model.compile("rmsprop", "mse", jit_compile=jit_compile)
    step, data = traffic.OfStep(1), np.ones((12, 512), "float32")
    model.fit(data, data, batch_size=4, callbacks=[step], verbose=0)
    return [event.op for event in step.events if traffic.is_kernel(event) and event.bytes >= 2**20]


@full
@pytest.mark.parametrize(
    ("variable", "jit_compile", "uses_xla"),
    [("", "auto", True), ("0", "auto", False), ("1", "auto", True), ("0", True, True), ("1", False, False)],
)
def test_the_variable_decides_only_what_the_script_left_open(emulated_gpus, variable, jit_compile, uses_xla):
    (kernels,) = emulated_gpus.call(large_kernels, variable=variable, jit_compile=jit_compile)
    # Without XLA, the backward pass has a product, and the update squares the gradient.
    assert set(kernels) & {"MatMul", "Square"} == (set() if uses_xla else {"MatMul", "Square"})


def test_a_trial_turns_xla_off_with_a_worker_for_each_gpu(gpus):
    write()
    result = trial(gpus, num_workers=2, xla=False, bucket_bytes=2**20)
    assert isinstance(result, Measurement), result
    assert (result.num_gpus, result.num_replicas, result.uses_xla, result.set_by_script) == (2, 2, False, [])


@full
@pytest.mark.parametrize(
    ("script", "decided"),
    [
        ({"before": 'os.environ["CUDA_VISIBLE_DEVICES"] = "0"'}, ["num_workers"]),
        ({"strategy": 'MirroredStrategy(["GPU:0"])'}, ["num_workers"]),
        (
            {"strategy": f"MultiWorkerMirroredStrategy(communication_options={PACKS})"},
            ["bucket_bytes"],
        ),
    ],
    ids=["variable", "devices", "pack size"],
)
def test_what_the_script_decides_is_noticed(emulated_gpus, script, decided):
    write(**script)
    result = trial(emulated_gpus)
    assert isinstance(result, Measurement) and result.set_by_script == decided, result


@full
def test_workers_share_a_gpu_only_if_there_are_too_few(gpus):
    write(before="tf.constant(0.0)", strategy='MultiWorkerMirroredStrategy(all_reduce="ring")')
    assert "would share a GPU" in trial(gpus, num_workers=2).reason
    assert isinstance(trial(gpus, num_gpus=1, num_workers=2), Measurement)


@full
def test_a_script_is_tuned_and_its_settings_fit_only_these_gpus(gpus):
    write()
    output = gpus.run(*LAUNCHER, "tune", "--seconds", "0.1", "--", *COMMAND, timeout_seconds=900).stdout
    tried = set(re.findall(r"trial \d+: (.*): [\d,.]+ examples/s", output))
    assert tried >= {"1 process", "2 workers", "1 process, XLA off*", "2 workers, XLA off*"}, output
    assert sorted("XLA off" in label for label in tried if "1 MiB buckets" in label) == [False, True], output
    assert len(tried) == 6 and "failed" not in output, output
    tuned = json.loads(pathlib.Path("tuned.json").read_text())
    assert (tuned["format"], len(tuned["gpus"]), tuned["uses_gpus"]) == (2, 2, True)

    # Which settings win depends on the machine.
    tuned["settings"] |= {"num_workers": 2, "xla": False}
    pathlib.Path("tuned.json").write_text(json.dumps(tuned))
    run = [*LAUNCHER, "run", "--settings", "tuned.json"]
    output = gpus.run(*run, "--", *COMMAND).stdout
    assert output.count("XLA: False GPUs: 1") == 2 and "were tuned on" not in output, output
    refused = gpus.run(*run, "--", *COMMAND, num_gpus=1, check=False)
    assert refused.returncode == 2 and "Pass --workers 1" in refused.stdout, refused
    assert "were tuned on 2 x" in gpus.run(*run, "--workers", "1", "--", "true", num_gpus=1).stdout
