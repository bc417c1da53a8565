"""A healthy `fit` makes TensorFlow log no failed operation at its default log level."""

import os
import re
import subprocess
import sys

import pytest

pytestmark = pytest.mark.processes
PROGRAM = """
import keras, numpy as np, tfdist_ext

with tfdist_ext.ParameterServerStrategy(tfdist_ext.cluster.in_process()).scope():
    model = keras.Sequential([keras.Input((4,)), keras.layers.Dense(1)])
    model.compile("adam", "mse")
x = np.ones((36, 4), "float32")
model.fit(x, x[:, :1], batch_size=8, epochs=2, validation_data=(x, x[:, :1]), verbose=0)
assert model.history.params["steps"] == 5
print("updates", int(model.optimizer.iterations), flush=True)
"""


@pytest.mark.full
def test_arrays_on_parameter_servers():
    output = subprocess.run(
        [sys.executable, "-c", PROGRAM], env={**os.environ, "TF_CPP_MIN_LOG_LEVEL": "0"}, stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT, text=True, timeout=600, check=True,
    ).stdout  # fmt: skip
    during_fit, found, _ = output.partition("updates 10")
    assert found and "Started server" in during_fit, output
    # Any remote function can log "ABORTED: Cleanup" without a node, depending on timing.
    assert not re.search(r"\{\{node |CANCELLED|INVALID_ARGUMENT", during_fit), output


COMPARISON = """
import keras, tensorflow as tf, tfdist_ext

def make_model():
    model = keras.Sequential([keras.Input((1,)), keras.layers.Dense(1)])
    model.compile("sgd", "mse")
    return model

dataset = tf.data.Dataset.from_tensors(([[1.0]], [1.0])).repeat(20).filter(lambda x, y: True)
print("MARK", flush=True)
tfdist_ext.diagnostics.compare_policies(make_model, dataset, [tfdist_ext.Asynchronous()], num_batches=9, seeds=[1, 2])
with tfdist_ext.ParameterServerStrategy(tfdist_ext.cluster.in_process()).scope():
    model = make_model()
model.fit(dataset, shuffle=False, verbose=0)
print("MARK", flush=True)
list(dataset.cache().take(1))
"""


@pytest.mark.full
def test_an_in_process_cluster_is_quiet_and_later_warnings_appear():
    variables = {name: value for name, value in os.environ.items() if name != "TF_CPP_MIN_LOG_LEVEL"}
    command = [sys.executable, "-c", COMPARISON]
    output = subprocess.check_output(command, env=variables, stderr=subprocess.STDOUT, text=True, timeout=600)
    _, during, after = output.split("MARK")
    assert not re.search("ABORTED|UNIMPLEMENTED|Started server", during), during
    assert "did not fully read the dataset" in after
