"""`tune` on hosts, with the stand-in for ssh."""

import json
import subprocess
import sys

import pytest

from tests.tools.launch.ssh import jobs
from tests.tools.launch.ssh.test_launcher import start  # noqa: F401

pytestmark = [pytest.mark.processes, pytest.mark.full, pytest.mark.usefixtures("start")]

SCRIPT = """
import os
import keras, numpy as np

open(os.path.expanduser("~/has-run"), "w").close()
model = keras.Sequential([keras.Input((4,)), keras.layers.Dense(1)])
model.compile("sgd", "mse")
x = np.ones((64, 4), "float32")
model.fit(x, x[:, :1], batch_size=8, verbose=0)
print("trained with", os.environ.get("TF_ENABLE_ONEDNN_OPTS"))
"""
# Leaves the search only the baseline and XLA.
FIXED = ["--env", "TF_ENABLE_ONEDNN_OPTS=0", "--env", "TFDIST_EXT_KEEP_FREED_MEMORY=0", "--threads", "1"]
TUNE = ["tune", "--seconds", "0.2", "--", "tfdist-ext", "train", "--interface", "127.0.0.1"]


def command(folder, *arguments, code=0):
    launcher = [sys.executable, "-m", "tfdist_ext"]
    job = jobs.Job(subprocess.Popen([*launcher, *arguments], cwd=folder, **jobs.OUTPUT))
    try:
        return job.wait(code).text
    finally:
        job.close()


def test_trials_run_on_the_hosts_and_their_file_works_there(tmp_path):
    (tmp_path / "train.py").write_text(SCRIPT)
    (tmp_path / "hostfile").write_text("one slots=1\ntwo slots=1\n")
    flags = ["--hostfile", "hostfile", *FIXED, "--checkpoints", "saved", "train.py"]
    text = command(tmp_path, *TUNE, *flags)
    assert (
        "trial 2: 1 process per host, XLA*: " in text and "failed" not in text and "trained with" not in text
    )
    assert (tmp_path / "hosts/one/has-run").exists() and not (tmp_path / "saved").exists()
    assert json.loads((tmp_path / "tuned.json").read_text())["num_hosts"] == 2
    text = command(tmp_path, "train", "--settings", "tuned.json", "--interface", "127.0.0.1", *flags)
    assert "trained with 0" in text and "tuned" not in text


def test_trials_of_a_snapshot_leave_no_run_and_no_result(tmp_path):
    (project := tmp_path / "project").mkdir()
    (project / "train.py").write_text("open('written', 'w').close()" + SCRIPT)
    assert "trial 2" in command(project, *TUNE, "--hosts", "one:1,two:1", "--copy", *FIXED, "-m", "train")
    assert sorted(path.name for path in project.iterdir()) == ["train.py", "tuned.json"]
    assert not list(tmp_path.glob("hosts/*/.local/state/tfdist-ext/*/*/*.json"))


@pytest.mark.parametrize(
    ("flags", "code", "message"),
    [
        (["--hosts", "one,three"], 83, "three  ssh: connect to host three"),
        (["--hosts", "one,two", "--workers", "2"], 2, "Remove --workers"),
        (["--hosts", "one,one,two,two"], 2, "each host once"),
        (
            ["--hosts", "one,two"],
            1,
            "cannot tune this job: the script ended with exit code 1: KeyError: 'data'",
        ),
    ],
)
def test_a_problem_is_one_message(tmp_path, flags, code, message):
    (tmp_path / "train.py").write_text("raise KeyError('data')")
    assert message in command(tmp_path, *TUNE, *flags, "train.py", code=code)
    assert not (tmp_path / "tuned.json").exists()
