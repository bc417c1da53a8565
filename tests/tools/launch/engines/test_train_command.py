"""`tfdist-ext train` works as the command of a manifest, under the variables that the manifest sets."""

import os
import pathlib
import subprocess
import sys

import pytest

from tfdist_ext._src.tools.launch.commands import manifest

pytestmark = [pytest.mark.processes, pytest.mark.full]
SCRIPT = """
import keras, numpy as np, tensorflow as tf
x = np.random.normal(size=(16, 1))
model = keras.Sequential([keras.Input((1,)), keras.layers.Dense(1)])
model.compile("sgd", "mse")
model.fit(x, x, batch_size=4, verbose=0)
print("result:", type(tf.distribute.get_strategy()).__name__, int(model.optimizer.iterations))
"""
# Starts the tasks on this machine, with the variables that Slurm sets.
SRUN = """srun() {
  while [[ $1 == --* ]]; do shift; done
  local pids=() code=0
  for ((rank = 0; rank < SLURM_NTASKS; rank++)); do
    SLURM_PROCID=$rank SLURM_LOCALID=$rank SLURM_STEP_NUM_TASKS=$SLURM_NTASKS SLURM_STEP_NODELIST=localhost \\
      SLURM_STEP_TASKS_PER_NODE=$SLURM_NTASKS "$@" &
    pids+=($!)
  done
  for pid in "${pids[@]}"; do wait "$pid" || code=$?; done
  return $code
}
"""
JOBS = [
    (["--workers", "2"], 2, "result: MultiWorkerMirroredStrategy 4"),
    (["--workers", "1", "--ps", "1"], 3, "result: ParameterServerStrategy 4"),
]


@pytest.fixture
def generate(capsys, tmp_path):
    def call(*flags):
        (tmp_path / "script.py").write_text(SCRIPT)
        command = ["tfdist-ext", "train", "--checkpoints", str(tmp_path / "run"), str(tmp_path / "script.py")]
        assert manifest.main([*flags, "--max-restarts", "0", "--", *command]) == 0
        return capsys.readouterr().out

    return call


@pytest.mark.parametrize(("flags", "num_tasks", "result"), JOBS)
def test_the_tasks_of_slurm_train_one_model(generate, tmp_path, flags, num_tasks, result):
    path = os.pathsep.join([str(pathlib.Path(sys.executable).parent), os.environ["PATH"]])
    variables = {"PATH": path, "SLURM_JOB_ID": str(os.getpid()), "SLURM_NTASKS": str(num_tasks)}
    command = ["bash", "-c", SRUN + generate("slurm", *flags)]
    done = subprocess.run(command, env=variables, cwd=tmp_path, capture_output=True, text=True, timeout=600)
    assert done.returncode == 0, done
    assert [line for line in done.stdout.splitlines() if "result:" in line] == [result], done
