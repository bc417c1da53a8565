"""`compare_policies` on a cluster in its process, and on one of separate tasks."""

import json
import subprocess
import sys

import numpy as np
import pytest

pytestmark = [pytest.mark.processes, pytest.mark.full, pytest.mark.usefixtures("preloaded_python")]

# A subclassed model that is not built, and a dataset that exists before the cluster does.
PROGRAM = """
import dataclasses, json, os, sys
import keras, numpy as np, tensorflow as tf
import tfdist_ext

keras.config.set_floatx("float64")

class Line(keras.Model):
    def __init__(self):
        super().__init__()
        self.dense = keras.layers.Dense(1, use_bias=False, kernel_initializer="zeros")

    def call(self, features):
        return self.dense(features["x"])

def make_model():
    model = Line()
    model.compile(keras.optimizers.SGD(0.05), "mse")
    return model

x = np.arange(12.0).reshape(12, 1) / 12
dataset = tf.data.Dataset.from_tensor_slices(x).batch(3).map(lambda x: ({"x": x}, 2 * x))
policies = {
    "synchronous": tfdist_ext.Synchronous(),
    "asynchronous": tfdist_ext.Asynchronous(),
    "summed": {"update_policy": tfdist_ext.Asynchronous(), "push_every_steps": 2},
}
cluster = tf.distribute.cluster_resolver.TFConfigClusterResolver() if "TF_CONFIG" in os.environ else None
comparison = tfdist_ext.diagnostics.compare_policies(
    make_model, dataset, policies, num_batches=24, num_workers=2, cluster=cluster,
    step_seconds=0.01, straggler_factor=5, straggler_from=0.5,
)
with open(sys.argv[1], "w") as file:
    json.dump(dataclasses.asdict(comparison), file)
"""
LAUNCHER = [sys.executable, "-m", "tfdist_ext", *"run --chief --workers 2 --ps 1 --".split()]


def test_datasets_that_are_older_than_the_cluster():
    program = """
import keras, tensorflow as tf, tfdist_ext

def make_model():
    model = keras.Sequential([keras.Input((1,)), keras.layers.Dense(1)])
    model.compile("sgd", "mse")
    return model

def make_dataset(encode):
    return tf.data.Dataset.range(8).batch(2).map(lambda ids: (tf.cast(encode(ids)[:, None], tf.float32), ids))

def with_table():
    return make_dataset(keras.layers.IntegerLookup(vocabulary=[1, 2, 3]))

plain, stale = make_dataset(tf.identity), with_table()
with tfdist_ext.ParameterServerStrategy(tfdist_ext.cluster.in_process(4)).scope():
    model = make_model()
model.fit(plain, shuffle=False, verbose=0)
assert int(model.optimizer.iterations) == 4
policies = [tfdist_ext.Asynchronous()]
for data in (stale, with_table):
    assert tfdist_ext.diagnostics.compare_policies(make_model, data, policies).runs[0].curve[-1].batches == 4
"""
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=300)
    assert done.returncode == 0, done.stderr[-3000:]


@pytest.mark.parametrize("launcher", [[], LAUNCHER], ids=["in process", "separate tasks"])
def test_the_synchronous_curve_is_gradient_descent_on_two_batches(tmp_path, launcher):
    (tmp_path / "program.py").write_text(PROGRAM)
    command = [*launcher, sys.executable, str(tmp_path / "program.py"), str(tmp_path / "result.json")]
    done = subprocess.run(command, capture_output=True, text=True, timeout=300)
    assert done.returncode == 0, done.stdout[-3000:] + done.stderr[-3000:]
    synchronous, asynchronous, summed = json.loads((tmp_path / "result.json").read_text())["runs"]

    x, weight, expected = np.arange(12.0) / 12, 0.0, []
    for batch in np.split(np.tile(x, 6), 12):
        weight -= 0.05 * np.mean(2 * (weight - 2) * batch**2)
        expected.append(np.mean(((weight - 2) * x) ** 2))
    seconds, steps, batches, losses = np.array(synchronous["curve"]).T
    assert steps.tolist() == list(range(1, 13)) and (batches == 2 * steps).all()
    np.testing.assert_allclose(losses, expected, rtol=1e-6)
    assert synchronous["straggler_seconds"] == seconds[5]
    assert asynchronous["curve"][-1][1:3] == [24, 24] and asynchronous["statistics"]["total"]["age_max"] >= 1
    assert summed["curve"][-1][1:3] == [12, 24]
