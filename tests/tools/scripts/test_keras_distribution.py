"""`keras.distribution` distributes a script once the package is imported."""

import json
import re
import subprocess
import sys

import numpy as np
import pytest

from tests.tools.scripts import jobs
from tfdist_ext import errors
from tfdist_ext._src.tools.scripts import keras_distribution

pytestmark = pytest.mark.processes
SOURCE = """
    import json, os, random
    import keras, numpy as np
    from keras.distribution import DataParallel, set_distribution
    {}
    keras.config.set_floatx("float64")
    keras.config.set_dtype_policy("float64")
    random.seed(3)
    np.random.seed(3)
    set_distribution(DataParallel())
    os.mkdir("data")
    x = np.random.normal(size=(30, 3))
    model = keras.Sequential([keras.Input((3,)), keras.layers.Dense(4, "tanh"), keras.layers.Dense(1)])
    model.compile("adam", "mse")
    model.fit(x, x[:, :1], batch_size=8, epochs=2, shuffle=False, verbose=0)
    result = [model.distribute_strategy.num_replicas_in_sync, model.predict(x, verbose=0).tolist()]
    set_distribution(None)
    result.append(keras.Sequential().distribute_strategy.num_replicas_in_sync)
    with DataParallel().scope():
        result.append(keras.Sequential().distribute_strategy.num_replicas_in_sync)
    layouts = keras.distribution.LayoutMap(keras.distribution.DeviceMesh((1, 1), ["batch", "model"], ["cpu:0"]))
    for call in (
        lambda: set_distribution(keras.distribution.ModelParallel(layout_map=layouts)),
        lambda: keras.distribution.initialize(num_processes=4),
        keras.distribution.initialize,
    ):
        try:
            result.append(call())
        except Exception as error:
            result.append(str(error))
    one = DataParallel()
    result.append([one.num_processes, one.num_model_replicas, one.data_shard_id])
    print("result:", json.dumps(result))
    """


def results(folder, imports, launcher=()):
    folder.mkdir()
    done = jobs.call(folder, [*launcher, sys.executable, jobs.write(folder, SOURCE.format(imports))])
    return [json.loads(line.partition("result:")[2]) for line in jobs.succeeded(done).stdout.splitlines()]


def test_data_parallel_equals_one_process(tmp_path, preloaded_python):
    (expected,) = results(tmp_path / "plain", "")
    found = results(tmp_path / "workers", "import tfdist_ext", [*jobs.COMMAND, "run", "--workers", 2, "--"])
    assert sorted(result.pop() for result in found) == [[2, 2, 0], [2, 2, 1]]
    for replicas, predictions, outside, inside, model_parallel, other_cluster, initialized in found:
        assert (replicas, outside, inside, initialized) == (2, 1, 2, None)
        np.testing.assert_allclose(predictions, expected[1], rtol=1e-10)  # Sums in another order, in float64.
        assert "shard_weights" in model_parallel and "TF_CONFIG" in other_cluster


@pytest.mark.full
def test_unseeded_workers_share_their_numbers(tmp_path, preloaded_python):
    source = """
        import tfdist_ext
        import keras, numpy as np, random, tensorflow as tf
        keras.distribution.set_distribution(keras.distribution.DataParallel())
        print("drawn", random.random(), np.random.rand(), np.random.default_rng().random(), tf.random.normal(()))
        """
    command = [*jobs.COMMAND, "run", "--", sys.executable, jobs.write(tmp_path, source)]
    first, second = jobs.succeeded(jobs.call(tmp_path, command)).stdout.splitlines()
    assert first.partition("drawn")[2] == second.partition("drawn")[2] != ""


@pytest.mark.full
@pytest.mark.parametrize("first", ["import keras", "import tensorflow", "tfdist_ext.MirroredStrategy"])
def test_keras_may_be_imported_after_the_package(first):
    code = (
        f"import tfdist_ext; {first}; import keras\n"
        "keras.distribution.set_distribution(keras.distribution.DataParallel())\n"
        "assert isinstance(keras.Sequential().distribute_strategy, tfdist_ext.MirroredStrategy)"
    )
    jobs.succeeded(subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=300))


@pytest.mark.full
@pytest.mark.parametrize("order", [(0, 1), (1, 0)])
def test_an_explicit_strategy_takes_precedence(order, tmp_path, preloaded_python):
    lines = [
        "strategy = tfdist_ext.MirroredStrategy()",
        "keras.distribution.set_distribution(keras.distribution.DataParallel())",
    ]
    check = "with strategy.scope():\n    assert keras.Sequential().distribute_strategy is strategy"
    code = "\n".join(["import keras, tfdist_ext", *(lines[index] for index in order), check])
    jobs.succeeded(jobs.call(tmp_path, [sys.executable, "-c", code]))


@pytest.mark.parametrize(
    "setting", ["NUM_PROCESSES=2", "PROCESS_ID=1", "JOB_ADDRESSES=localhost:1,localhost:2"]
)
def test_variables_for_another_cluster_are_an_error(setting, monkeypatch):
    monkeypatch.setenv(*f"KERAS_DISTRIBUTION_{setting}".split("="))
    with pytest.raises(errors.ClusterSpecError, match=f"KERAS_DISTRIBUTION_{setting}.*TF_CONFIG"):
        keras_distribution.initialize()


INPUTS = """
import os, keras, numpy as np, tensorflow as tf, tfdist_ext
os.environ["KERAS_DISTRIBUTION_NUM_PROCESSES"] = "2"
keras.distribution.initialize()
one = keras.distribution.DataParallel()
keras.distribution.set_distribution(one)
model = keras.Sequential([keras.Input((1,)), keras.layers.Dense(1, kernel_initializer="ones")])
model.compile(keras.optimizers.SGD(0.0), "mae")
x = np.arange(16, dtype="float32")[:, None]
def own():
    return x[one.data_shard_id :: one.num_processes]
def dataset(x):
    return tf.data.Dataset.from_tensor_slices((x, 0 * x)).batch(4)
def generate(examples):
    yield from ((part, 0 * part) for part in np.split(examples(), 4))
class Batches(keras.utils.PyDataset):
    def __init__(self, examples, **options):
        super().__init__(**options)
        self.examples = examples
    def __len__(self):
        return 4
    def __getitem__(self, index):
        return list(generate(self.examples))[index]
def fit(*data):
    print("loss", model.fit(*data, verbose=0).history["loss"][0])
"""


def on_two_workers(folder, source):
    script = jobs.write(folder, INPUTS + source)
    return jobs.call(folder, [*jobs.COMMAND, "run", "--workers", 2, "--", sys.executable, script])


@pytest.mark.full
def test_keras_does_not_shard_the_input_again(tmp_path, preloaded_python):
    fits = "fit(x, 0 * x), fit(dataset(x)), fit(generate(lambda: x)), fit(Batches(lambda: x))\n"
    done = on_two_workers(tmp_path, fits + "if model.distribute_strategy.is_leader: own()\n" + fits)
    assert jobs.succeeded(done).stdout.count("loss 7.5\n") == 16  # The mean of 0 to 15.


@pytest.mark.full
@pytest.mark.parametrize(
    "call",
    [
        "fit(own(), own())",
        "fit(dataset(x).shard(one.num_processes, one.data_shard_id))",
        "one.auto_shard_dataset = False; fit(generate(own))",
        "fit(Batches(own, workers=2))",
        "fit(tf.data.Dataset.from_generator(lambda: generate(own), output_signature=dataset(x).element_spec))",
        "names = [np.savetxt(name, x + int(name)) or name for name in '0123'][one.data_shard_id :: 2]\n"
        "lines = tf.data.TextLineDataset(names).map(lambda line: (tf.strings.to_number([line]),) * 2)\n"
        "fit(lines.batch(4))",
        "model.predict(own())",
        "keras.distribution.set_distribution(keras.distribution.DataParallel(auto_shard_dataset=False))",
    ],
)
def test_input_that_the_script_has_sharded_is_an_error(call, tmp_path, preloaded_python):
    done = on_two_workers(tmp_path, call)
    expected = r"MismatchError: .*different|NotImplementedError: .*whole dataset"
    assert re.search(expected, done.stderr), done.stdout + done.stderr
    assert done.returncode and "Give every worker the whole dataset" in done.stderr, done.stdout + done.stderr
