"""Workers take the same path through a search, and get one error with both lines where their paths differ."""

import re

import pytest

from tests.support.tiers import short
from tests.tools.scripts import jobs

pytestmark = [pytest.mark.processes, pytest.mark.usefixtures("preloaded_python")]

# Only one worker has a `case`. The filter makes the workers exchange the length of their input.
SCRIPT = """\
import sys, keras, numpy as np, tensorflow as tf
case = sys.argv[1] if tf.distribute.get_strategy().is_leader == (sys.argv[2] == "leader") else ""
x = np.ones((4, 2), "float32")
data = tf.data.Dataset.from_tensor_slices((x, x)).filter(lambda *_: True).batch(2)
class Leave(keras.callbacks.Callback):
    def on_epoch_end(self, epoch, logs=None):
        self.model.stop_training = case == "stop_training"
        if case == "prune": raise KeyError
    def on_train_batch_end(self, batch, logs=None):
        if case == "batch": raise KeyError
model = keras.Sequential([keras.Input((2,)), keras.layers.Dense(2)])
model.compile("sgd", "mse")
if case == "evaluate": model.evaluate(data, verbose=0)  # evaluate
if case == "predict": model.predict(x, verbose=0)  # predict
if case == "save": model.save("model.keras")  # save
if case == "exit": sys.exit()  # exit
if case == "data": model.fit(x + 1, x, verbose=0)  # other data
elif sys.argv[1] == "data": model.fit(x, x, verbose=0)  # same data
try:
    if case != "skip": model.fit(data, epochs=2, shuffle=False, verbose=0, callbacks=[Leave()])  # fit
except KeyError:
    pass
model.evaluate(x, x, verbose=0)  # after
"""
# The flags, the script's arguments, and the comments of the lines of worker 0 and worker 1.
CASES = {
    "pruned": ([], ["prune", "other"], "fit", "after"),
    "stopped": ([], ["stop_training", "other"], "fit", "fit"),
    "exit": ([], ["exit", "other"], "fit", "exit"),
    "leader pruned": (["--checkpoints", "run"], ["prune", "leader"], "after", "fit"),
    "stopped without turns": (["--no-turns"], ["stop_training", "leader"], "fit", "fit"),
    "stopped with mpi": (["--mpi"], ["stop_training", "other"], "fit", "fit"),
    "pruned with mpi": (["--mpi"], ["prune", "other"], "fit", "after"),
    "within an epoch": ([], ["batch", "other"], "fit", "after"),
    "evaluate": ([], ["evaluate", "leader"], "evaluate", "fit"),
    "predict": ([], ["predict", "other"], "fit", "predict"),
    "save": (["--shard-weights"], ["save", "other"], "fit", "save"),
    "skip": ([], ["skip", "other"], "fit", "after"),
    "other data": ([], ["data", "other"], "same data", "other data"),
}


def line_of(comment):
    return SCRIPT[: SCRIPT.index(f"# {comment}\n")].count("\n") + 1


@pytest.mark.parametrize("case", short(["pruned", "stopped"], CASES))
def test_different_paths_give_one_error_with_both_lines(case, tmp_path):
    flags, arguments, first, second = CASES[case]
    if "--mpi" in flags:
        pytest.importorskip("mpi4py")
    done = jobs.train(tmp_path, "--workers", 2, *flags, jobs.write(tmp_path, SCRIPT), *arguments)
    assert done.returncode, done.stderr
    (error,) = re.findall(r"tfdist_ext\.errors\.\w+: .*", done.stderr)
    both = rf"worker:0 [^:]*script\.py:{line_of(first)}, and worker:1 [^:]*script\.py:{line_of(second)}\."
    assert re.search(both, error), error


SEARCH = """
import keras, numpy as np, optuna
x = np.ones((8, 2), "float32")
def objective(trial):  # Each trial is worse than the one before.
    def report(epoch, logs):
        trial.report(logs["loss"], epoch)
        if trial.should_prune():
            raise optuna.TrialPruned
    model = keras.Sequential([keras.Input((2,)), keras.layers.Dense(1, kernel_initializer="zeros")])
    model.compile("sgd", "mse")
    callbacks = [keras.callbacks.LambdaCallback(on_epoch_end=report)]
    return model.fit(x, x[:, :1] * (trial.number + 1), epochs=9, callbacks=callbacks, verbose=0).history["loss"][-1]
study = optuna.create_study(pruner=optuna.pruners.HyperbandPruner(1, 9))
study.optimize(objective, n_trials=8)
print(study.study_name, study.best_trial.number, [len(trial.intermediate_values) for trial in study.trials])
"""


@pytest.mark.full
def test_hyperband_with_the_default_name_finishes_and_resumes(tmp_path):
    command = ["--workers", 2, "--checkpoints", "run", jobs.write(tmp_path, SEARCH)]
    first, again = (jobs.succeeded(jobs.train(tmp_path, *command)).stdout for _ in range(2))
    assert first.split()[1] == "0" and again == first
