"""Jobs on three hosts with their own disks equal one process after kills of a task, a recovery and the launcher."""

import contextlib
import json
import re
import subprocess
import sys

import numpy as np
import pytest

from tests.support import ssh_lab
from tests.tools.launch.ssh import jobs

pytestmark = [
    pytest.mark.processes,
    pytest.mark.lab,
    pytest.mark.ssh,
    pytest.mark.skipif(ssh_lab.why_not() is not None, reason=f"{ssh_lab.why_not()}"),
    pytest.mark.timeout(1800),
    pytest.mark.full,
]

HOSTS = ["one", "two", "three"]
# The first host runs the leader or the chief. Each event leaves a file there, so that it happens once.
SCRIPT = """
import json, os, pathlib, socket, time

import keras
import numpy as np

keras.config.set_floatx("float64")
keras.config.set_dtype_policy("float64")


def is_due(event, after=None):
    path = pathlib.Path.home() / event
    if socket.gethostname() != "one" or path.exists() or (after and not path.with_name(after).exists()):
        return False
    os.close(os.open(path, os.O_CREAT))
    return True


class Failures(keras.callbacks.Callback):
    def on_train_begin(self, logs=None):
        if is_due("recovery", after="training"):
            os.kill(os.getpid(), 9)

    def on_train_batch_end(self, batch, logs=None):
        step = int(self.model.optimizer.iterations)
        print("step", step, flush=True)
        if step == 11 and is_due("training"):
            os.kill(os.getpid(), 9)
        if step == 23 and is_due("launcher"):
            time.sleep(600)


x = np.random.normal(size=(96, 4))
layers = keras.layers
model = keras.Sequential([keras.Input((4,)), layers.Dense(16, "tanh"), layers.Dropout(0.2), layers.Dense(1)])
model.compile(keras.optimizers.SGD(0.0625, momentum=0.5), "mse")
model.fit(x, np.sin(x).sum(axis=1), batch_size=12, epochs=4, verbose=0, callbacks=[Failures()])
print("RESULT", json.dumps(np.concatenate([one.ravel() for one in model.get_weights()]).tolist()))
"""


def result_of(job):
    return json.loads(re.search(r"(?m)^RESULT (.*)", job.text)[1])


@pytest.mark.parametrize(
    "flags", [[], ["--elastic", "3:3"], ["--ps", "1"]], ids=["fixed", "elastic", "servers"]
)
def test_a_series_of_kills_changes_nothing(flags, tmp_path):
    saving = ["--seed", "1", "--checkpoints", "run", "--checkpoint-every", "5", "--max-restarts", "3"]
    command = ["tfdist-ext", "train", "--hosts", ",".join(HOSTS), "--copy", *saving, *flags, "train.py"]
    with ssh_lab.SshLab(["desk", *HOSTS]) as lab:
        (lab.disk("desk") / "project").mkdir()
        (lab.disk("desk") / "project/train.py").write_text(SCRIPT)
        with contextlib.closing(jobs.Job(lab.start("desk", command, "project", **jobs.OUTPUT))) as first:
            jobs.wait_until((lab.disk("one") / "launcher").exists, lambda: first.text)
            lab.kill("desk")
        lab.boot("desk")
        assert (lab.disk("one") / "recovery").exists()
        with contextlib.closing(jobs.Job(lab.start("desk", command, "project", **jobs.OUTPUT))) as second:
            second.wait()
    steps = [list(map(int, re.findall(r"(?m)^step (\d+)", job.text))) for job in (first, second)]
    assert steps[0].count(1) == 1 and steps[1][0] > 15, steps
    if not flags:
        assert steps[0][:22] == list(range(1, 23)), first.text
    (tmp_path / "train.py").write_text(SCRIPT.replace('!= "one"', '!= ""'))
    alone = [sys.executable, "-c", "import keras; keras.utils.set_random_seed(1); import train"]
    with contextlib.closing(jobs.Job(subprocess.Popen(alone, cwd=tmp_path, **jobs.OUTPUT))) as plain:
        np.testing.assert_allclose(result_of(second), result_of(plain.wait()), rtol=0, atol=1e-9)


REPLACED = """
import json, os, socket

import keras
import numpy as np

keras.config.set_floatx("float64")
keras.config.set_dtype_policy("float64")
last_step = {"one": 25, "three": 45}.get(socket.gethostname()) if "TF_CONFIG" in os.environ else None


def fail(batch, logs):
    if int(model.optimizer.iterations) == last_step:
        os.kill(os.getpid(), 9)


x = np.random.normal(size=(240, 4))
layers = keras.layers
model = keras.Sequential([keras.Input((4,)), layers.Dense(16, "tanh"), layers.Dropout(0.2), layers.Dense(1)])
model.compile(keras.optimizers.SGD(0.0625, momentum=0.5), "mse")
callbacks = [keras.callbacks.LambdaCallback(on_train_batch_end=fail), keras.callbacks.CSVLogger("log.csv")]
model.fit(x, np.sin(x).sum(axis=1), 12, epochs=3, verbose=2, validation_split=0.05, callbacks=callbacks)
print("RESULT", json.dumps(np.concatenate([one.ravel() for one in model.get_weights()]).tolist()))
"""


def test_killed_workers_are_replaced_on_their_hosts(tmp_path):
    flags = ["--seed", "1", "--checkpoints", "run", "--max-restarts", "2", "--report", "report"]
    command = ["tfdist-ext", "train", "--hosts", ",".join(HOSTS), "--copy", *flags, "train.py"]
    with ssh_lab.SshLab(["desk", *HOSTS]) as lab:
        (project := lab.disk("desk") / "project").mkdir()
        (project / "train.py").write_text(REPLACED)
        with contextlib.closing(jobs.Job(lab.start("desk", command, "project", **jobs.OUTPUT))) as job:
            job.wait()
        print(job.text)
        rows = (project / "log.csv").read_text().splitlines()
        assert [row.partition(",")[0] for row in rows] == ["epoch", "0", "1", "2"]
        assert (project / "report/report.html").exists()
    assert job.text.count("restarting it alone") == 2 and "restarting all tasks" not in job.text
    (tmp_path / "train.py").write_text(REPLACED)
    alone = [sys.executable, "-c", "import keras; keras.utils.set_random_seed(1); import train"]
    with contextlib.closing(jobs.Job(subprocess.Popen(alone, cwd=tmp_path, **jobs.OUTPUT))) as plain:
        np.testing.assert_allclose(result_of(job), result_of(plain.wait()), rtol=0, atol=1e-9)
