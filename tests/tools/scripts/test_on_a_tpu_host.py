"""`tfdist-ext train` and `DataParallel` on a host with a TPU."""

import json
import shutil
import sys

import numpy as np
import pytest

from tests.support import tpu_emulator as emulator
from tests.tools.scripts import jobs
from tfdist_ext import errors
from tfdist_ext._src.cluster.host import tpu_chips
from tfdist_ext._src.synchronous.tpu import tpu_connection
from tfdist_ext._src.tools.launch.commands import train

pytestmark = pytest.mark.processes
TWO_WORKERS = json.dumps(
    {"cluster": {"worker": ["127.0.0.1:1", "127.0.0.1:2"]}, "task": {"type": "worker", "index": 0}}
)
SCRIPT = """
    import glob, os, time
    import keras, numpy as np

    class Kill(keras.callbacks.Callback):
        def on_train_batch_begin(self, batch, logs=None):
            print(batch, flush=True)
            if str(batch) == os.environ["KILL"]:
                while not glob.glob(f"run/model-1/checkpoint-{batch:010}-" + "?" * 12):
                    time.sleep(0.05)
                os._exit(9)

    # TensorFlow's step matches neither a partial batch nor the statistics of a global one.
    size, middle = (45, keras.layers.BatchNormalization) if os.environ["EXACT"] else (48, keras.layers.Identity)
    x = np.random.RandomState(0).randn(size, 4).astype("float32")
    model = keras.Sequential([keras.Input((4,)), keras.layers.Dense(8, "tanh"), middle(), keras.layers.Dense(1)])
    model.compile(keras.optimizers.SGD(0.1, gradient_accumulation_steps=3), "mse")
    history = model.fit(x, x[:, :1], batch_size=8, shuffle=False, verbose=0, callbacks=[Kill()]).history
    np.save("result", np.concatenate([*(one.ravel() for one in model.get_weights()), history["loss"]]))
    """


@pytest.fixture
def launched(tmp_path, monkeypatch):
    """Returns the flags of the jobs that `train` would start for script.py on a TPU host."""
    found = []
    monkeypatch.chdir(tmp_path)
    jobs.write(tmp_path, "")
    for name, value in {"TPU_NAME": "local", "TPU_LOAD_LIBRARY": "", "PYTHONHASHSEED": "0"}.items():
        monkeypatch.setenv(name, value)
    monkeypatch.setattr(train.run, "launch", lambda parser, flags, *_, **__: found.append(flags) or 0)
    return found


@pytest.mark.quick
@pytest.mark.parametrize(
    "flags",
    [
        "--workers 2", "--ps 1", "--chief", "--elastic 1:2", "--mpi", "--settings tuned.json", "--shard-optimizer",
        "--shard-weights", "--shard-tables", "--update-policy synchronous",
    ],
)  # fmt: skip
def test_flags_that_a_tpu_would_ignore_are_rejected(launched, capsys, flags):
    with pytest.raises(SystemExit, match="2"):
        train.main([*flags.split(), "script.py"])
    error = capsys.readouterr().err.splitlines()[-1]
    assert f"{flags.split()[0]} cannot be used with a TPU" in error and "--no-tpu" in error and not launched


@pytest.mark.quick
def test_one_worker_a_script_with_a_strategy_and_cpus_are_accepted(launched, tmp_path, monkeypatch):
    own = jobs.write(tmp_path, "tf.distribute.MultiWorkerMirroredStrategy()", "own.py")
    monkeypatch.setenv("TF_PLUGGABLE_DEVICE_LIBRARY_PATH", "/lib/libtpu.so")
    for command in ("script.py", "--workers 1 script.py", f"--workers 3 {own}", "--no-tpu script.py"):
        assert train.main(command.split()) == 0
    assert [flags.workers for flags in launched] == [1, 1, 3, 2]
    variables = train.environment.inherited()
    assert variables["TPU_LOAD_LIBRARY"] == "0"
    assert not {"TPU_NAME", "TF_PLUGGABLE_DEVICE_LIBRARY_PATH"} & variables.keys()


@pytest.mark.quick
@pytest.mark.parametrize(
    ("name", "value", "expected"),
    [
        ("TF_CONFIG", TWO_WORKERS, "each task would train its own model"),
        ("TPU_WORKER_HOSTNAMES", "one,two", "one of the 2 hosts of a TPU pod"),
    ],
    ids=["cluster", "pod"],
)
def test_a_task_refuses_a_tpu_that_it_cannot_use_alone(launched, monkeypatch, capsys, name, value, expected):
    monkeypatch.setattr(train, "is_one_task", lambda certainly: True)
    monkeypatch.setenv(name, value)
    assert train.main(["script.py"]) != 0
    error = capsys.readouterr().err
    assert expected in error and "--no-tpu" in error


@pytest.mark.quick
@pytest.mark.parametrize(
    ("variables", "stored", "num_hosts"),
    [
        ({}, "CHIPS_PER_HOST_BOUNDS=2,2,1\nHOST_BOUNDS=2,2,8\n", 32),
        ({}, "export TPU_PROCESS_BOUNDS='1,1,2'\n", 2),
        ({}, "CHIPS_PER_HOST_BOUNDS=2,2,1\nHOST_BOUNDS=1,1,1\n", 1),
        ({"TPU_HOST_BOUNDS": "2,2,1"}, "", 4),
        ({"TPU_PROCESS_BOUNDS": "1,1,1"}, "HOST_BOUNDS=2,2,8\n", 1),
        ({}, "HOST_BOUNDS=unknown\n", 1),
    ],
)
def test_a_pod_outside_of_gke_is_detected(tmp_path, monkeypatch, variables, stored, num_hosts):
    (tmp_path / "tpu-env").write_text(stored)
    monkeypatch.setattr(tpu_chips, "_VM_VARIABLES", str(tmp_path / "tpu-env"))
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    if num_hosts == 1:
        assert tpu_chips.pod_problem() is None
        return
    with pytest.raises(
        errors.TPUUnavailableError, match=f"of the {num_hosts} hosts.*match_single_device=False"
    ):
        tpu_connection.connect("local", make_resolver=pytest.fail)


@pytest.mark.quick
def test_a_tpu7x_is_detected(tmp_path):
    (tmp_path / "chip").mkdir()
    (tmp_path / "chip/vendor").write_text("0x1ae0\n")
    (tmp_path / "chip/device").write_text("0x0076\n")
    assert tpu_chips.find_tpu({}, pci_devices=str(tmp_path))[0] == "local"


@pytest.mark.full
def test_data_parallel_refuses_a_tpu_in_a_cluster(tmp_path):
    code = "import keras, tfdist_ext; keras.distribution.set_distribution(keras.distribution.DataParallel())"
    done = jobs.call(tmp_path, [sys.executable, "-c", code], TPU_NAME="local", TF_CONFIG=TWO_WORKERS)
    assert "each task would train its own model" in done.stderr and "TPU_LOAD_LIBRARY=0" in done.stderr


@pytest.mark.full
@pytest.mark.parametrize(
    ("launcher", "strategy"),
    [
        ("train", ""),
        ("DataParallel", ""),
        ("train", "tf.distribute.TPUStrategy(connect())"),
        ("train", "tf.distribute.experimental.TPUStrategy(connect()) or tf.distribute.MirroredStrategy()"),
    ],
    ids=["train", "DataParallel", "own", "own with a fallback"],
)
def test_a_hand_written_mean_loss_is_that_of_one_device_by_default(tmp_path, launcher, strategy):
    source = f"""
        import sys
        import keras, numpy as np, tensorflow as tf

        connect = tf.distribute.cluster_resolver.TPUClusterResolver.connect
        {strategy and f"tf.distribute.experimental_set_strategy({strategy})"}

        class Model(keras.Sequential):
            def compute_loss(self, x=None, y=None, y_pred=None, sample_weight=None, training=True):
                return keras.ops.mean((y - y_pred) ** 2)

        if "DataParallel" in sys.argv:
            import tfdist_ext
            keras.distribution.set_distribution(keras.distribution.DataParallel())
        model = Model([keras.Input((2,)), keras.layers.Dense(1, use_bias=False, kernel_initializer="zeros")])
        model.compile(keras.optimizers.SGD(0.1))
        model.fit(np.ones((8, 2), "f"), np.ones((8, 1), "f"), verbose=0)
        print(type(model.distribute_strategy).__name__, f"{{model.get_weights()[0][0, 0]:.5f}}")
        """
    script, variables = jobs.write(tmp_path, source), emulator.environment(4)
    if launcher == "train":
        done = jobs.train(tmp_path, script, **variables)
    else:
        done = jobs.call(tmp_path, [sys.executable, script, launcher], **variables)
    assert jobs.succeeded(done).stdout.split() == ["TPUStrategy", "0.20000"]


@pytest.mark.full
@pytest.mark.parametrize("is_exact", [True, False])
def test_a_run_with_accumulated_gradients_moves_between_the_tpu_and_its_cpus(tmp_path, is_exact):
    def run(name, *flags, kill=None):
        (tmp_path / name).mkdir(exist_ok=True)
        flags += ("--seed=1", "--checkpoints=run", "--checkpoint-every=1")
        flags += () if is_exact else ("--no-match-single-device",)
        script = jobs.write(tmp_path / name, SCRIPT)
        variables = emulator.environment(4) | {"KILL": str(kill), "EXACT": "1" * is_exact}
        return jobs.train(tmp_path / name, *flags, script, **variables)

    whole = jobs.succeeded(run("whole"))
    assert "4 TPU cores" in whole.stderr and "Nothing was distributed" not in whole.stderr
    assert "will differ" not in whole.stderr
    assert run("tpu", kill=2).returncode == 9
    shutil.copytree(tmp_path / "tpu", tmp_path / "moved", ignore=shutil.ignore_patterns(".owner"))
    assert jobs.succeeded(run("tpu")).stdout.split() == list("2345")
    on_cpus = run("moved", "--no-tpu", kill=4)
    assert on_cpus.returncode and on_cpus.stdout.split()[:3] == list("234") and "2 workers" in on_cpus.stderr
    assert jobs.succeeded(run("moved")).stdout.split() == list("45")
    expected, *found = (np.load(tmp_path / name / "result.npy") for name in ("whole", "tpu", "moved"))
    np.testing.assert_array_equal(found[0], expected)
    # Values of about 1, after two updates whose float32 sums are in another order.
    np.testing.assert_allclose(found[1], expected, atol=1e-6)
