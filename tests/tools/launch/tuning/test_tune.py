"""`tfdist-ext tune` and `--settings` with real processes."""

import json
import os
import pathlib
import signal
import subprocess
import sys
import textwrap
import time

import pytest
import yaml

from tfdist_ext._src.tools.launch.commands import manifest
from tfdist_ext._src.tools.launch.tuning.host import this_host
from tfdist_ext._src.tools.launch.tuning.measurement import Measurement
from tfdist_ext._src.tools.launch.tuning.settings import Settings
from tfdist_ext._src.tools.launch.tuning.trial import PythonCommand, run_trial

pytestmark = pytest.mark.processes
LAUNCHER = [sys.executable, "-m", "tfdist_ext"]
COMMAND = ["--", sys.executable, "train.py"]
DEADLINE_SECONDS = 120
MODEL = """
import os, keras, numpy as np, tensorflow as tf, tfdist_ext
def build(**options):
    model = keras.Sequential([keras.Input((4,)), keras.layers.Dense(1)])
    model.compile("sgd", "mse", **options)
    return model
def data(batch_size=8):
    return tf.data.Dataset.from_tensor_slices((np.ones((40, 4), "float32"), np.ones((40, 1)))).batch(batch_size)
"""
WRITING_JOB = """
os.environ["TFDIST_EXT_REPORT"] = "report"
strategy = tfdist_ext.MultiWorkerMirroredStrategy()
with strategy.scope():
    model = build()
state = tfdist_ext.checkpoint.TrainingState(model, data(8 * strategy.num_replicas_in_sync))
manager = tfdist_ext.checkpoint.TrainingCheckpointManager(state, "checkpoints")
writers = [keras.callbacks.ModelCheckpoint("model.keras"), keras.callbacks.CSVLogger("log.csv")]
try:
    model.fit(state.dataset, epochs=2, shuffle=False, callbacks=[manager.keras_callback(), *writers])
finally:
    open("after", "a").write("fit")
"""
full = pytest.mark.full


@pytest.fixture(autouse=True)
def in_tmp_path(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name in ("TF_ENABLE_ONEDNN_OPTS", "TF_NUM_INTRAOP_THREADS", "OMP_NUM_THREADS"):
        monkeypatch.delenv(name, raising=False)


def write(source):
    pathlib.Path("train.py").write_text(textwrap.dedent(source))


def trial(timeout_seconds=DEADLINE_SECONDS, **settings):
    command = PythonCommand.of(COMMAND[1:])
    return run_trial(command, Settings(**settings), seconds=0.2, timeout_seconds=timeout_seconds)


def launch(*arguments):
    return subprocess.run([*LAUNCHER, *arguments, *COMMAND], capture_output=True, text=True, timeout=600)


def files():
    return {str(path): path.is_file() and path.read_bytes() for path in pathlib.Path().rglob("*")}


@full
def test_a_trial_of_two_workers_counts_the_global_batch_and_writes_nothing():
    write(MODEL + WRITING_JOB)
    result = trial(num_workers=2, pin_cores=True)
    assert isinstance(result, Measurement), result
    assert (result.batch_size, result.gradient_bytes, list(files())) == (16, 20, ["train.py"])


@full
def test_a_finished_job_is_tuned_without_changing_its_files():
    write(MODEL + WRITING_JOB)
    assert launch("run", "--workers", "1").returncode == 0
    before = files()
    done = launch("tune", "--seconds", "0.2")
    assert done.returncode == 0 and "baseline" in done.stdout and "failed" not in done.stdout, done
    after = files()
    assert json.loads(after.pop("tuned.json"))["format"] == 2 and after == before


SAVING_JOB = """
with tfdist_ext.MultiWorkerMirroredStrategy().scope():
    model = build()
state = tfdist_ext.checkpoint.TrainingState(model, data())
saving = {"save": tfdist_ext.checkpoint.EverySteps(2), "keep": tfdist_ext.checkpoint.LatestN(9)}
manager = tfdist_ext.checkpoint.TrainingCheckpointManager(state, "checkpoints", **saving)
"""
FIT = "model.fit(state.dataset, epochs=2, shuffle=False, callbacks=[manager.keras_callback()])"


@pytest.mark.parametrize(
    ("restore", "num_workers"),
    [
        ("assert manager.restore_or_initialize(4).step == model.optimizer.iterations == 4", 2),
        pytest.param("assert manager.restore_or_initialize(manager.steps()[-1]).step == 10", 1, marks=full),
        pytest.param("if manager.restore_or_initialize(): raise SystemExit", 1, marks=full),
        pytest.param(
            "manager.restore_or_initialize(4); manager.save(99, wait=True); assert manager.steps() == [99]",
            2,
            marks=full,
        ),
    ],
    ids=["given step", "newest step", "skips finished work", "saves"],
)
def test_a_trial_reads_the_checkpoints_and_writes_elsewhere(preloaded_python, restore, num_workers):
    write(MODEL + SAVING_JOB + FIT)
    subprocess.run(COMMAND[1:], check=True, capture_output=True, timeout=DEADLINE_SECONDS)
    write(f"{MODEL}{SAVING_JOB}{restore}\n{FIT}")
    before = files()
    result = trial(num_workers=num_workers)
    assert isinstance(result, Measurement), result
    assert files() == before


@full
def test_a_plain_script_is_tuned_through_the_train_command():
    write(MODEL + "build().fit(data().filter(lambda x, y: True), epochs=2)")
    train = ["train", "--workers", "2", "--checkpoints", "checkpoints", "train.py"]
    tune = [*LAUNCHER, "tune", "--seconds", "0.2", "--", "tfdist-ext", *train]
    done = subprocess.run(tune, capture_output=True, text=True, timeout=900)
    assert done.returncode == 0 and sorted(files()) == ["train.py", "tuned.json"], done
    follow_up = done.stderr.rpartition("Use it with: ")[2].split()
    assert follow_up == ["tfdist-ext", "train", "--settings", "tuned.json", *train[1:]]
    subprocess.run([*LAUNCHER, *follow_up[1:]], check=True, capture_output=True, timeout=600)
    before = files()
    result = run_trial(
        PythonCommand.of_train(train[1:]), Settings(num_workers=2), seconds=0.2, timeout_seconds=600
    )
    assert isinstance(result, Measurement) and result.batch_size == 8, result
    assert "checkpoints/seed.json" in before and files() == before


@full
@pytest.mark.parametrize(
    ("source", "settings", "expected"),
    [
        ("build(steps_per_execution=3).fit(data().cache('cache'))", {"onednn": True}, {"uses_onednn": True}),
        (
            "build().fit(np.ones((9, 4)), np.ones(9), 9)",
            {"onednn": False},
            {"uses_onednn": False, "batch_size": 9},
        ),
        (
            "with tfdist_ext.MirroredStrategy().scope(): build().fit(data())",
            {"xla": True},
            {"has_strategy": True, "batch_size": 8},
        ),
        (
            "with tfdist_ext.MirroredStrategy().scope(): build(jit_compile=False).fit(data())",
            {},
            {"set_by_script": ["xla"]},
        ),
    ],
)
def test_other_scripts_are_measured(source, settings, expected):
    write(MODEL + source)
    result = trial(**settings)
    assert isinstance(result, Measurement), result
    assert {name: vars(result)[name] for name in expected} == expected and list(files()) == ["train.py"]


@full
@pytest.mark.parametrize("num_workers", [1, 2])
def test_an_endless_generator_is_measured(num_workers):
    write(
        MODEL
        + "with tfdist_ext.MultiWorkerMirroredStrategy().scope(): model = build()\n"
        + "model.fit((batch for batch in data().repeat()), steps_per_epoch=3, epochs=2)"
    )
    measurement = trial(num_workers=num_workers)
    assert isinstance(measurement, Measurement), measurement
    assert min(measurement.rates) > 0


@pytest.mark.parametrize(
    ("source", "num_workers", "reason"),
    [
        ("pass", 1, "without calling `fit`"),
        ("raise KeyError('DATA')", 2, "exit code 1: KeyError: 'DATA'"),
        pytest.param(
            MODEL + "build().train_on_batch(np.ones((2, 4)), np.ones(2))", 1, "custom loop", marks=full
        ),
        pytest.param(MODEL + "tfdist_ext.ParameterServerStrategy()", 1, "parameter servers", marks=full),
        pytest.param(MODEL + "build().fit(data())", 2, "each worker would train alone", marks=full),
        pytest.param(MODEL + "build().fit(x for x in data())", 1, "the input ended", marks=full),
        pytest.param(
            MODEL + "try: build().fit(np.ones((2, 5)), np.ones(2))\nfinally: open('saved', 'w')",
            1,
            "`fit` raised ValueError",
            marks=full,
        ),
    ],
    ids=["no fit", "error", "custom loop", "parameter servers", "no strategy", "generator", "error in fit"],
)
def test_what_cannot_be_measured_is_explained(preloaded_python, source, num_workers, reason):
    write(source)
    assert reason in trial(num_workers=num_workers).reason
    assert list(files()) == ["train.py"]


def test_a_hanging_trial_times_out():
    write("import time; time.sleep(100)")
    assert trial(timeout_seconds=1).reason == "no result within 1 s"


def test_ctrl_c_leaves_no_process_and_no_file():
    write("import os, time; os.symlink(str(os.getpid()), 'pid'); time.sleep(100)")
    before = signal.signal(signal.SIGINT, signal.default_int_handler)  # A background shell ignores it.
    try:
        tuner = subprocess.Popen([*LAUNCHER, "tune", *COMMAND])
    finally:
        signal.signal(signal.SIGINT, before)
    try:
        deadline = time.monotonic() + DEADLINE_SECONDS
        while not os.path.islink("pid") and time.monotonic() < deadline:
            time.sleep(0.02)
        tuner.send_signal(signal.SIGINT)
        assert tuner.wait(DEADLINE_SECONDS) == 130
    finally:
        tuner.kill()
    assert not os.path.exists(f"/proc/{os.readlink('pid')}") and not os.path.exists("tuned.json")


@pytest.fixture
def settings():
    document = {"num_cpus": 8, "settings": {"num_workers": 2, "pin_cores": True, "onednn": True, "xla": True}}
    pathlib.Path("tuned.json").write_text(json.dumps(document))
    return ["--settings", "tuned.json"]


@pytest.mark.parametrize("flags", [[], ["--elastic", "1:2"]])
def test_run_pins_the_workers_and_keeps_the_environment(settings, flags, monkeypatch):
    if len(this_host().pinnable_cpus) < 2:
        pytest.skip("needs two CPUs without a quota")
    monkeypatch.setenv("TFDIST_EXT_XLA", "0")
    write("""
        import json, os, time
        index = json.loads(os.environ["TF_CONFIG"])["task"]["index"]
        seen = [os.environ["TF_ENABLE_ONEDNN_OPTS"], os.environ["TFDIST_EXT_XLA"], *os.sched_getaffinity(0)]
        os.symlink(json.dumps(seen), str(index))
        while not (os.path.islink("0") and os.path.islink("1")):
            time.sleep(0.01)
    """)
    assert launch("run", *settings, *flags).returncode == 0
    first, second = (json.loads(os.readlink(index)) for index in "01")
    assert first[:2] == second[:2] == ["1", "0"] and not {*first[2:]} & {*second[2:]}


@pytest.mark.parametrize("kind", ["job", "tfjob", "slurm"])
def test_manifests_carry_the_settings(settings, kind, capsys):
    engine = ["slurm"] if kind == "slurm" else ["kubernetes", "--image", "train", "--kind", kind]
    assert manifest.main([*engine, *settings, *COMMAND]) == 0
    text = capsys.readouterr().out
    if kind == "slurm":
        assert "--cpus-per-task=4\n" in text and 'TF_ENABLE_ONEDNN_OPTS="${TF_ENABLE_ONEDNN_OPTS:-1}"' in text
    else:
        job = json.dumps(list(yaml.safe_load_all(text))[-1])
        assert '"cpu": "4"' in job and '{"name": "TF_ENABLE_ONEDNN_OPTS", "value": "1"}' in job
