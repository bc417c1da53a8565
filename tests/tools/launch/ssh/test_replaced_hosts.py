"""On three hosts with their own disks, each is replaced by an empty one after a kill, and no progress is lost."""

import contextlib
import json
import re
import shutil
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
# Two phases of 24 steps. The second starts from the best model of the first, and both save it to one file.
SCRIPT = """
import json, os, time

import keras
import numpy as np

keras.config.set_floatx("float64")
keras.config.set_dtype_policy("float64")
step, _, stage = os.environ.get("PAUSE", "0").partition(":")


def pause():
    print("paused", flush=True)
    time.sleep(600)


if stage:
    from tfdist_ext._src.checkpoint.format.draft import Draft

    def commit(draft, manifest, *, is_copy=False, original=Draft.commit):
        if manifest.input["fit"] == 1 and draft.step == int(step) - 24 * (trained["before"] > 0):
            if is_copy == (stage == "copy") and trained["now"]:
                open(os.path.expanduser("~/paused"), "w").close()
                pause()
        return original(draft, manifest, is_copy=is_copy)

    Draft.commit = commit


class Progress(keras.callbacks.Callback):
    def on_train_batch_end(self, batch, logs=None):
        trained["now"] = int(self.model.optimizer.iterations)
        print("step", trained["before"] + trained["now"], flush=True)
        if not stage and trained["before"] + trained["now"] == int(step):
            open(os.path.expanduser("~/paused"), "w").close()
            pause()


x = np.random.normal(size=(96, 4))
y = np.sin(x).sum(axis=1)
layers, trained = keras.layers, {}
model = keras.Sequential([keras.Input((4,)), layers.Dense(64, "tanh"), layers.Dropout(0.2), layers.Dense(1)])
for phase in range(2):
    trained.update(before=24 * phase, now=0)
    model.compile(keras.optimizers.SGD(0.0625, momentum=0.5), "mse")
    best = keras.callbacks.ModelCheckpoint("best.keras", monitor="loss", mode="max", save_best_only=True)
    model.fit(x, y, batch_size=12, epochs=3, verbose=0, callbacks=[best, Progress()])
    last, model = model.get_weights(), keras.saving.load_model("best.keras")
print("RESULT", json.dumps(np.concatenate([one.ravel() for one in [*last, *model.get_weights()]]).tolist()))
"""


def result_of(job):
    return json.loads(re.search(r"(?m)^RESULT (.*)", job.text)[1])


def run_with_replacements(flags, failures):
    """Kills a job at each pause and empties a host. Returns all runs, of which the last one has finished."""
    with ssh_lab.SshLab(["desk", *HOSTS]) as lab, contextlib.ExitStack() as stack:
        (lab.disk("desk") / "project").mkdir()
        (lab.disk("desk") / "project/train.py").write_text(SCRIPT)

        def start(hosts, pause):
            options = ["--hosts", ",".join(hosts), "--copy", "--env", f"PAUSE={pause}", *flags]
            saving = ["--checkpoints", "run", "--checkpoint-every", "2"]
            command = ["tfdist-ext", "train", *options, *saving, "train.py"]
            process = lab.start("desk", command, "project", **jobs.OUTPUT)
            return stack.enter_context(contextlib.closing(jobs.Job(process)))

        runs = []
        for hosts, pause, replaced in failures:
            runs.append(job := start(hosts, pause))
            flagged = [lab.disk(host) / "paused" for host in HOSTS]
            jobs.wait_until(
                lambda paths=flagged: any(path.exists() for path in paths), lambda job=job: job.text
            )
            for host in hosts:  # The chief first, which would otherwise report a lost copy.
                lab.kill(host)
            job.close()
            shutil.rmtree(lab.disk(replaced) / ".local")
            for host, path in zip(HOSTS, flagged, strict=True):
                path.unlink(missing_ok=True)
                lab.boot(host)
        runs.append(start(HOSTS, 0).wait())
    assert not [line for job in runs for line in job.text.splitlines() if "Only the disk" in line]
    return runs


def first_steps(runs):
    return [int(re.search(r"(?m)^step (\d+)", job.text)[1]) for job in runs]


@pytest.mark.parametrize("flags", [[], ["--shard-optimizer", "--incremental"]], ids=["replicated", "sharded"])
def test_each_host_is_replaced_in_turn(flags, tmp_path):
    # The chief and the keeper each fail between two saves, and during a save.
    failures = [(HOSTS, "11", "one"), (HOSTS, "18:copy", "two"), (HOSTS, "30:save", "one")]
    runs = run_with_replacements(flags, [*failures, (HOSTS[::-1], "39", "three")])
    # A save waits for the previous one and its copy, so at most the last two intervals are trained again.
    firsts = first_steps(runs)
    assert all(first >= least for first, least in zip(firsts, [1, 9, 19, 29, 37], strict=True)), firsts
    (seed,) = {re.search(r"workers, --seed (\d+)", job.text)[1] for job in runs}
    (tmp_path / "train.py").write_text(SCRIPT)
    # Under a generated seed, each epoch has a new order, which a seed in plain Keras does not reproduce.
    alone = f"-m tfdist_ext train --workers 1 --seed {seed} train.py".split()
    plain = jobs.Job(subprocess.Popen([sys.executable, *alone], cwd=tmp_path, **jobs.OUTPUT))
    with contextlib.closing(plain):
        np.testing.assert_allclose(result_of(runs[-1]), result_of(plain.wait()), rtol=0, atol=1e-9)


@pytest.mark.parametrize("more", [[], ["--protect-traffic"]], ids=["plain", "protected"])
def test_the_chief_of_parameter_servers_is_replaced(more):
    flags = ["--ps", "1", "--update-policy", "synchronous", "--seed", "3", *more]
    runs = run_with_replacements(flags, [(HOSTS, "7", "one"), (HOSTS[::-1], "31", "three")])
    firsts = first_steps(runs)
    assert all(first >= least for first, least in zip(firsts, [1, 5, 29], strict=True)), firsts
    (whole,) = run_with_replacements(flags, [])
    np.testing.assert_allclose(result_of(runs[-1]), result_of(whole), rtol=0, atol=1e-9)


def test_the_disk_of_an_elastic_leader_is_replaced():
    flags = ["--elastic", "3:3", "--seed", "3"]
    runs = run_with_replacements(flags, [(HOSTS, "11", "one")])
    # The new host gets the state from the second copy, and the best model of the first epoch with it.
    assert first_steps(runs)[1] >= 9 and "restarting" not in runs[1].text, runs[1].text
    (whole,) = run_with_replacements(flags, [])
    np.testing.assert_allclose(result_of(runs[-1]), result_of(whole), rtol=0, atol=1e-9)
