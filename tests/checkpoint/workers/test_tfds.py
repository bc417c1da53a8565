"""The TensorFlow Datasets tutorial trains on each example once per epoch, and resumes exactly."""

import os
import subprocess
import sys
from unittest import mock

import keras
import numpy as np
import pytest
import tensorflow as tf
from absl import logging

import tfdist_ext
from tests.checkpoint import jobs
from tests.support import tfds_tutorial as tutorial
from tfdist_ext._src.data import seeding
from tfdist_ext.checkpoint import EverySteps, TrainingCheckpointManager, TrainingState

pytestmark = pytest.mark.processes
full = pytest.mark.full


@pytest.fixture(scope="module")
def data(tmp_path_factory):
    """The data directory for each number of shards."""
    return {number: tutorial.prepare(tmp_path_factory.mktemp("tfds"), number) for number in (1, 5)}


def train(strategy, data, folder, *, seed, given, caches=True, shuffle_seed=None, stop=None, entropy=5):
    """Runs the tutorial. `entropy` is the seed that is generated if the program has none."""
    tf.random.set_seed(None) if seed is None else keras.utils.set_random_seed(seed)
    dataset, test = tutorial.pipelines(
        data, caches, read_config=tutorial.tfds.ReadConfig(shuffle_seed=shuffle_seed)
    )
    with strategy.scope():
        model = tutorial.network()
    if given == "distributed":
        dataset = strategy.experimental_distribute_dataset(dataset)
    state = TrainingState(model, None if given == "nothing" else dataset)
    manager = TrainingCheckpointManager(state, folder, save=EverySteps(5), stop_on_sigterm=False)
    callbacks = [manager.keras_callback(), jobs.Interrupt(steps=stop)]
    with mock.patch.object(seeding, "fresh_seed", lambda: np.array([entropy])):
        try:
            history = model.fit(
                dataset if given == "nothing" else state.dataset, epochs=tutorial.EPOCHS, validation_data=test,
                shuffle=False, verbose=0, callbacks=callbacks,
            )  # fmt: skip
        except jobs.Abort:
            return manager.wait()
    np.testing.assert_array_equal(
        history.history["counts"], [tutorial.expected_counts(data)] * tutorial.EPOCHS
    )
    return model.get_weights()[0]


def check_resume(kind, data, folder, **options):
    strategy = {
        "default": tf.distribute.get_strategy,
        "mirrored": lambda: tfdist_ext.MirroredStrategy(["CPU:0", "CPU:1"]),
        "workers": tfdist_ext.MultiWorkerMirroredStrategy,
        "servers": lambda: tfdist_ext.ParameterServerStrategy(
            tfdist_ext.cluster.in_process(num_workers=2, num_ps=1), update_policy=tfdist_ext.Synchronous()
        ),
    }[kind]()
    whole = train(strategy, data, f"{folder}/whole", **options)
    assert train(strategy, data, f"{folder}/cut", stop=7 if kind == "servers" else 12, **options) is None
    with mock.patch.object(logging, "warning") as warning:
        resumed = train(strategy, data, f"{folder}/cut", entropy=99, **options)
    assert not [one for one in map(str, warning.call_args_list) if "not local" in one or "has changed" in one]
    # Only the order of float64 sums can differ. Another order of examples changes the second decimal place.
    np.testing.assert_allclose(resumed, whole, rtol=0, atol=1e-12)


CASES = [
    pytest.param(5, {"seed": None, "given": "nothing"}, id="unseeded"),
    pytest.param(5, {"seed": 1, "given": "dataset"}, id="seeded", marks=full),
    pytest.param(5, {"seed": None, "given": "distributed", "caches": False}, id="distributed", marks=full),
    pytest.param(5, {"seed": 1, "given": "nothing", "shuffle_seed": 3}, id="shuffle_seed", marks=full),
    pytest.param(1, {"seed": None, "given": "dataset"}, id="one_cached_shard", marks=full),
]


@pytest.mark.parametrize("kind", ["default", pytest.param("mirrored", marks=full)])
@pytest.mark.parametrize("num_shards, options", CASES)
def test_one_process(data, tmp_path, kind, num_shards, options):
    check_resume(kind, data[num_shards], tmp_path, **options)


@full
@pytest.mark.parametrize("num_shards, options", CASES)
def test_synchronous_workers(worker_pool, data, tmp_path, num_shards, options):
    worker_pool.run(
        check_resume,
        timeout_seconds=600,
        kind="workers",
        data=data[num_shards],
        folder=str(tmp_path),
        **options,
    )


@full
@pytest.mark.parametrize("num_shards, options", CASES)
def test_parameter_servers(preloaded_python, data, tmp_path, num_shards, options):
    call = f"check_resume('servers', {data[num_shards]!r}, {str(tmp_path)!r}, **{options})"
    subprocess.run([sys.executable, "-c", f"from {__name__} import *; {call}"], check=True, timeout=600)


@full
@pytest.mark.parametrize(
    "flags",
    [
        "--workers 1",
        "--workers 2",
        "--elastic 2:2 --worker-restarts 0",
        "--workers 2 --ps 1 --update-policy synchronous",
    ],
)
def test_a_killed_script_resumes(preloaded_python, data, tmp_path, flags):
    def run(name, **variables):
        command = [
            sys.executable, "-m", "tfdist_ext", "train", *flags.split(), "--seed=1", "--max-restarts=0",
            f"--checkpoints={tmp_path / name}", "--checkpoint-every=1", tutorial.__file__, data[5], f"{name}.npz",
        ]  # fmt: skip
        return subprocess.run(
            command, cwd=tmp_path, env=os.environ | variables, stdout=subprocess.PIPE, stderr=subprocess.STDOUT,
            text=True, timeout=600, check=False,
        )  # fmt: skip

    whole, killed, resumed = run("whole"), run("cut", KILL_AT_STEP="11"), run("cut")
    assert (whole.returncode, bool(killed.returncode), resumed.returncode) == (0, True, 0), resumed.stdout
    assert "Resuming from" in resumed.stdout
    assert "not local" not in resumed.stdout and "cannot hold" not in resumed.stdout
    with np.load(tmp_path / "whole.npz") as expected, np.load(tmp_path / "cut.npz") as found:
        np.testing.assert_array_equal(found["counts"], [tutorial.expected_counts(data[5])] * tutorial.EPOCHS)
        np.testing.assert_allclose(found["kernel"], expected["kernel"], rtol=0, atol=1e-12)
