"""Interrupted programs end bit for bit like uninterrupted ones under the same strategy."""

import contextlib
import os
import signal
import subprocess

import pytest

from tests.tools.launch.commands.test_run import signals_of_a_terminal  # noqa: F401
from tests.tools.launch.ssh import test_launcher
from tests.tools.launch.ssh.jobs import wait_until
from tests.tools.scripts import jobs
from tfdist_ext._src.cluster.lifecycle.outcome import exit_status

PROGRAMS = "tests.tools.scripts.resumable_programs"
MORE = [
    "tensors_with_steps", "shuffled_validation", "split_of_one_shuffle", "repeated_dataset", "py_dataset",
    "py_dataset_with_workers", "infinite_generator", "phases", "custom_step",
]  # fmt: skip
NAMES = ["arrays", *MORE]

pytestmark = [pytest.mark.processes, pytest.mark.full]


@pytest.mark.parametrize("name", [*NAMES, "sharded_py_dataset"])
def test_two_workers(name, worker_pool, tmp_path):
    arguments = {"name": name, "directory": str(tmp_path), "uses_manager": name == "arrays"}
    worker_pool.run(f"{PROGRAMS}:check_on_workers", num_workers=2, timeout_seconds=400, **arguments)


@pytest.mark.parametrize("name", NAMES)
def test_parameter_servers(name, worker_pool, tmp_path):
    arguments = {"name": name, "directory": str(tmp_path), "uses_manager": name == "arrays"}
    worker_pool.run(
        f"{PROGRAMS}:check_on_servers", num_workers=1, fresh=True, timeout_seconds=400, **arguments
    )


# It pauses in step 7 for as long as the file `pause` exists.
PAUSING = """
    import os, sys, time
    import keras, numpy as np

    def pause(batch, logs):
        if int(model.optimizer.iterations) == 7 and os.path.exists(sys.argv[1]):
            print("paused", flush=True)
            while os.path.exists(sys.argv[1]):
                time.sleep(0.01)

    x = np.random.default_rng(0).normal(size=(40, 3)).astype("float32")
    model = keras.Sequential([keras.Input((3,)), keras.layers.Dropout(0.3), keras.layers.Dense(3)])
    model.compile("adam", "mse")
    callback = keras.callbacks.LambdaCallback(on_train_batch_end=pause)
    model.fit(x, x, batch_size=4, epochs=3, verbose=0, callbacks=[callback])
    print("weights", model.get_weights()[0].tobytes().hex())
"""
CLUSTERS = {
    "one": "--workers 1",
    "two": "--workers 2",
    "servers": "--workers 1 --ps 1 --update-policy synchronous",
    "elastic": "--elastic 2:2",
    "hosts": "--hosts one,two --interface 127.0.0.1",
}


@contextlib.contextmanager
def paused_job(folder, arguments):
    """Yields a job in a process group of its own, as a shell starts it, and a function that returns its output."""
    (folder / "pause").touch()
    with (folder / "log").open("w") as log:
        command = [*jobs.COMMAND, "train", *map(str, arguments)]
        job = subprocess.Popen(
            command, cwd=folder, stdin=subprocess.DEVNULL, stdout=log, stderr=log, process_group=0
        )
    try:
        wait_until(lambda: "paused" in (folder / "log").read_text() or job.poll() is not None)
        yield job, (folder / "log").read_text
    finally:
        job.kill()
        job.wait()


@pytest.mark.usefixtures("preloaded_python")
@pytest.mark.ci
@pytest.mark.ci_cases("two")
@pytest.mark.parametrize("cluster", CLUSTERS)
def test_ctrl_c_saves_and_the_same_command_continues(tmp_path, monkeypatch, cluster):
    test_launcher.use_local_hosts(tmp_path, monkeypatch)
    script = jobs.write(tmp_path, PAUSING), tmp_path / "pause"
    flags = [*CLUSTERS[cluster].split(), "--seed=1", "--checkpoints"]
    whole = jobs.succeeded(jobs.train(tmp_path, *flags, tmp_path / "whole", *script))
    arguments = [*flags, tmp_path / "saved", *script]
    with paused_job(tmp_path, arguments) as (job, output):
        os.killpg(job.pid, signal.SIGINT)
        wait_until(lambda: "Interrupted: saving" in output() or job.poll() is not None)
        (tmp_path / "pause").unlink()
        assert job.wait(jobs.SECONDS) == 130, output()
    assert output().count("Run the same command") == 1, output()
    assert "Traceback" not in output() and "weights" not in output(), output()
    resumed = jobs.succeeded(jobs.train(tmp_path, *arguments))
    assert "Resuming from" in resumed.stderr and resumed.stdout == whole.stdout != ""


@pytest.mark.usefixtures("preloaded_python")
def test_ctrl_c_at_one_task_of_a_tf_config_saves_on_all(tmp_path):
    is_due = "int(model.optimizer.iterations) == 7 and '1}' in os.environ['TF_CONFIG']"
    script = jobs.write(
        tmp_path, PAUSING.replace("=pause", f"=lambda batch, logs: {is_due} and os.kill(os.getpid(), 2)")
    )
    codes, logs = jobs.train_as_tasks(tmp_path, 2, "--checkpoints=saved", script)
    assert list(map(exit_status, codes)) == [130, 130], logs
    assert "Run the same command" in logs[0] and "Traceback" not in "".join(logs)
    assert len(list(tmp_path.glob("saved/*/checkpoint-*"))) == 1


@pytest.mark.usefixtures("preloaded_python")
@pytest.mark.parametrize("saves", [True, False])
def test_a_second_ctrl_c_or_one_without_checkpoints_ends_a_step(tmp_path, saves):
    flags = ["--workers=2", f"--grace-seconds={2 * jobs.SECONDS}", *["--checkpoints=saved"] * saves]
    with paused_job(tmp_path, [*flags, jobs.write(tmp_path, PAUSING), "pause"]) as (job, output):
        job.send_signal(signal.SIGINT)
        if saves:
            wait_until(lambda: "Interrupted: saving" in output())
            job.send_signal(signal.SIGINT)
        assert job.wait(jobs.SECONDS) == 130
    assert output().count("Traceback") == (not saves) and not list(tmp_path.glob("**/checkpoint-*"))


OWN_FOLDER = """
    import os
    import keras, numpy as np

    os.makedirs(folder := f"runs/{os.getpid()}")
    x = np.random.default_rng(0).normal(size=(16, 3)).astype("float32")
    for fold in range(2):
        def kill(batch, logs):
            if os.environ.get("KILL_AT") == f"{fold}/{int(model.optimizer.iterations)}":
                os.kill(os.getpid(), 9)

        model = keras.Sequential([keras.Input((3,)), keras.layers.Dense(3)])
        model.compile("adam", "mse")
        callbacks = [
            keras.callbacks.CSVLogger(f"{folder}/log.csv"),
            keras.callbacks.ModelCheckpoint(f"{folder}/m.keras"),
            keras.callbacks.LambdaCallback(on_train_batch_end=kill),
        ]
        model.fit(x, x, batch_size=4, epochs=4, verbose=0, callbacks=callbacks)
        rows = np.loadtxt(f"{folder}/log.csv", delimiter=",", skiprows=1, usecols=[0, 1])
        assert rows[:, 0].tolist() == [0, 1, 2, 3]
        print(rows.tolist(), keras.saving.load_model(f"{folder}/m.keras").evaluate(x, x, verbose=0))
"""


@pytest.mark.usefixtures("preloaded_python")
def test_files_return_to_a_folder_that_each_worker_names_differently(tmp_path):
    flags, script = (
        ["--workers=2", "--seed=1", "--checkpoint-every=2", "--checkpoints"],
        jobs.write(tmp_path, OWN_FOLDER),
    )
    whole = jobs.succeeded(jobs.train(tmp_path, *flags, "whole", script))
    assert jobs.train(tmp_path, *flags, "saved", script, KILL_AT="1/11").returncode == 137
    for _ in range(2):
        assert jobs.succeeded(jobs.train(tmp_path, *flags, "saved", script)).stdout == whole.stdout != ""
    assert len(os.listdir(tmp_path / "runs")) == 4
