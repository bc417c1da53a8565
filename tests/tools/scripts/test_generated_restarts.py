"""Generated scripts that are killed at any step end as plain Python does, or with one error, on real processes."""

import json
import random

import numpy as np
import pytest

from tests.tools.scripts import jobs

pytestmark = [pytest.mark.processes, pytest.mark.full]

HEAD = """
import json, os, signal, time
import keras, numpy as np

keras.config.set_floatx("float64")
keras.config.set_dtype_policy("float64")
X = np.random.default_rng(0).normal(size=(24, 3))
Y = np.sin(X).sum(1)
results = []
os.makedirs(output := f"output-{time.time_ns()}")


def kill(batch, logs):
    os.environ["STEPS_LEFT"] = str(int(os.environ["STEPS_LEFT"]) - 1)
    if os.environ["STEPS_LEFT"] == "0":
        os.kill(os.getpid(), signal.SIGKILL)


def create():
    model = keras.Sequential([keras.Input((3,)), keras.layers.Dense(4, "tanh"), keras.layers.Dense(1)])
    model.compile(keras.optimizers.SGD(0.25, momentum=0.5), "mse")
    return model


def train(model, held=0, path="best.keras", epochs=2):
    rest = np.arange(24) % 3 != held
    keeper = keras.callbacks.ModelCheckpoint(path, save_best_only=True)
    model.fit(
        X[rest], Y[rest], batch_size=8, epochs=epochs, validation_data=(X[~rest], Y[~rest]), verbose=0,
        callbacks=[keeper, keras.callbacks.LambdaCallback(on_train_batch_end=kill)],
    )
    model.load_weights(path)
    return model.evaluate(X, Y, verbose=0)
"""
# Each block trains for 8 steps.
BLOCKS = {
    "phases": """
model = create()
results.append(train(model))
model.compile(keras.optimizers.SGD(0.125), "mse")
results.append(train(model))
""",
    "reloaded model": """
results.append(train(create(), path=f"{output}/best.keras"))
results.append(train(keras.saving.load_model(f"{output}/best.keras"), 1, f"{output}/best.keras"))
""",
    "folds": """
results += [train(create(), fold) for fold in range(2)]
""",
}
LAST_BLOCKS = {
    "skipped members": """
for member in range(3):
    if not os.path.exists(f"member-{member}.npy"):
        SEEDING
        np.save(f"member-{member}.npy", train(create()))
    results.append(float(np.load(f"member-{member}.npy")))
""",
    "raised epochs": """
results.append(train(create(), epochs=int(os.environ["EPOCHS"])))
""",
}


@pytest.mark.parametrize("seed", range(6))
def test_generated_scripts(seed, tmp_path):
    rng, last = random.Random(seed), list(LAST_BLOCKS)[seed % 3 == 2]
    seeding = ["pass", "keras.utils.set_random_seed(member)"][seed % 3 == 1]
    blocks = [*rng.sample(list(BLOCKS.values()), 2), LAST_BLOCKS[last].replace("SEEDING", seeding)]
    script = tmp_path / jobs.write(tmp_path, "".join([HEAD, *blocks, "print(json.dumps(results))"]))
    expected = json.loads(jobs.plain(tmp_path / "plain", 1, script, STEPS_LEFT="0", EPOCHS="4").stdout)
    flags = [
        "--workers",
        1 + seed // 3,
        "--seed",
        1,
        "--checkpoints",
        "run",
        "--checkpoint-every",
        1 + seed % 2,
    ]
    for steps_left, epochs in [(rng.randint(3, 14), 3), (rng.randint(9, 14), 3), (0, 3), (0, 4)]:
        done = jobs.train(tmp_path / "job", *flags, script, STEPS_LEFT=str(steps_left), EPOCHS=str(epochs))
        if "seed each by its index" in done.stderr and done.returncode:
            assert (last, seeding) == ("skipped members", "pass") and done.stderr.count("Error:") == 1
            return
    np.testing.assert_allclose(json.loads(jobs.succeeded(done).stdout), expected, rtol=0, atol=1e-9)
