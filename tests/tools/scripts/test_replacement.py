"""`train --max-restarts` replaces a killed worker while the others go on, and equals one process."""

import contextlib
import dataclasses
import json
import pathlib
import re
import subprocess
import sys

import numpy as np
import psutil
import pytest

pytestmark = pytest.mark.processes
SCRIPT = str(pathlib.Path(__file__).with_name("replaced_script.py"))
SEEDED = (
    "import keras, runpy, sys; keras.utils.set_random_seed(1); del sys.argv[0]; runpy.run_path(sys.argv[0])"
)
DEADLINE = ["timeout", "--kill-after", "20", "600"]


@dataclasses.dataclass
class Run:
    folder: pathlib.Path
    output: str

    @property
    def results(self):
        (line,) = (self.folder / "out/results.jsonl").read_text().splitlines()
        return json.loads(line)

    @property
    def saved_alone(self):
        return [
            int(step) for step in re.findall(r"Saving the last completed step, (\d+), because", self.output)
        ]

    def assert_equals(self, plain):
        own, expected = self.results, plain.results
        for name in ("history", "later"):
            assert own[name].keys() == expected[name].keys()
            np.testing.assert_allclose(list(own[name].values()), list(expected[name].values()), rtol=1e-6)
        for found, wanted in zip(own["weights"], expected["weights"], strict=True):
            np.testing.assert_allclose(found, wanted, atol=1e-10)
        assert own["events"] == expected["events"] and own["loss"] == pytest.approx(expected["loss"])
        assert (self.folder / "out/epochs.txt").read_text() == "0\n1\n2\n"
        rows = (self.folder / "out/log.csv").read_text().splitlines()
        assert [row.partition(",")[0] for row in rows] == ["epoch", "0", "1", "2"]


def alone(tmp_path, features):
    (folder := tmp_path / "plain").mkdir()
    done = subprocess.run(
        [*DEADLINE, sys.executable, "-c", SEEDED, SCRIPT, *features], cwd=folder, check=True
    )
    return Run(folder, done.stdout)


def kill(launcher, worker):
    for process in psutil.Process(launcher.pid).children(recursive=True):
        with contextlib.suppress(psutil.NoSuchProcess):
            if json.loads(process.environ().get("TF_CONFIG", "{}")).get("task", {}).get("index") == worker:
                process.kill()
                psutil.wait_procs([process], 60)


def with_kills(tmp_path, features, kills, flags="--seed 1 --workers 3 --max-restarts 3", code=0, holds=False):
    """`kills` has the workers to kill at each gate. With `holds`, a new one starts only after another step."""
    (folder := tmp_path / "job").mkdir()
    (gates := tmp_path / "gates").mkdir()
    for gate in kills:
        (gates / gate).touch()
    train = [
        sys.executable,
        "-m",
        "tfdist_ext",
        "train",
        "--checkpoints",
        "run",
        *flags.split(),
    ]
    train += ["--log-dir", "../logs"]
    lines = []
    with subprocess.Popen(
        [*DEADLINE, *train, SCRIPT, *features], cwd=folder, text=True, stdout=subprocess.PIPE, stderr=subprocess.STDOUT
    ) as launcher:  # fmt: skip
        for line in launcher.stdout:
            lines.append(line)
            print(line, end="")
            if line.startswith("WAITING") and (gate := gates / line.split()[1]).exists():
                if holds:
                    (gates / "start").touch()
                for worker in kills[gate.name]:
                    kill(launcher, worker)
                gate.unlink()
            elif line.startswith("STEP") or "restarting all tasks" in line:
                (gates / "start").unlink(missing_ok=True)
    assert launcher.returncode == code and not any(gates.iterdir())
    return Run(folder, "".join(lines))


def assert_replaced(run, count):
    assert run.output.count("restarting it alone") == count and "restarting all tasks" not in run.output
    assert run.output.count("START") == 1 and "Traceback" not in run.output


def test_the_others_train_while_the_leader_is_replaced(tmp_path):
    run = with_kills(tmp_path, ["dataset"], {"before-5": [0]}, holds=True)
    assert_replaced(run, 1)
    at_the_loss, resumed = run.saved_alone
    assert 4 == at_the_loss < resumed
    run.assert_equals(alone(tmp_path, ["dataset"]))


@pytest.mark.full
@pytest.mark.parametrize(
    ("features", "kills", "num_workers"),
    [
        (["adapts"], {"before-25": [0], "after-45": [0]}, 3),
        (["partial", "statistics", "custom"], {"after-5": [2], "before-30": [0]}, 3),
        (["dataset", "partial"], {"before-20": [1], "before-46": [1]}, 3),
        (["compiled"], {"before-5": [1], "before-25": [0]}, 2),
        (["dataset", "unknown length"], {"before-25": [1], "after-45": [2]}, 3),
    ],
    ids=["arrays", "statistics", "last step", "two workers", "unknown length"],
)
def test_other_jobs(tmp_path, features, kills, num_workers):
    run = with_kills(tmp_path, features, kills, f"--seed 1 --workers {num_workers} --max-restarts 3")
    assert_replaced(run, 2)
    run.assert_equals(alone(tmp_path, features))


@pytest.mark.full
@pytest.mark.parametrize(
    ("features", "workers", "flags", "reason"),
    [
        (["prepares"], [1], "", None),
        ([], [1], "--shares even", None),
        (["communicates"], [1], "", "the collective"),
        (["edits"], [1], "", "a step that differs"),
        ([], [1, 2], "", ""),
    ],
    ids=["changed files", "fixed shares", "a collective", "another step", "two at once"],
)
def test_all_workers_restart_if_one_cannot_be_replaced(tmp_path, features, workers, flags, reason):
    run = with_kills(
        tmp_path, features, {"before-5": workers}, f"--seed 1 --workers 3 --max-restarts 1 {flags}"
    )
    assert "restarting all tasks in 1 s (restart 1 of 1)" in run.output
    assert ("restarting it alone" in run.output) == (reason is not None)
    assert not reason or f"cannot be replaced because of {reason}" in run.output
    run.assert_equals(alone(tmp_path, features))


@pytest.mark.full
def test_a_replacement_uses_up_a_restart(tmp_path):
    run = with_kills(
        tmp_path, [], {"before-5": [1], "before-25": [2]}, "--seed 1 --workers 3 --max-restarts 1", 137
    )
    assert_replaced(run, 1)
    assert run.saved_alone[2] == 24


@pytest.mark.full
@pytest.mark.parametrize("features", [[], ["dataset", "augments"]], ids=["arrays", "augmentation"])
def test_a_generated_seed_gives_the_same_orders_after_a_replacement_and_a_restart(tmp_path, features):
    run = with_kills(
        tmp_path, features, {"before-25": [1], "before-45": [0, 2]}, "--workers 3 --max-restarts 2"
    )
    assert run.output.count("restarting all tasks") == 1 and "cannot be replaced" not in run.output
    (tmp_path / "second").mkdir()
    seed = re.search(r"--seed \d+", run.output)[0]
    run.assert_equals(with_kills(tmp_path / "second", features, {}, f"{seed} --workers 2"))


@pytest.mark.full
def test_all_workers_restart_once_a_callback_has_changed_the_step(tmp_path):
    run = with_kills(tmp_path, ["recompiles"], {"before-25": [1]})
    assert run.saved_alone == [24] and "restarting all tasks" in run.output
    run.assert_equals(alone(tmp_path, ["recompiles"]))
