"""`keras.distribution` distributes a script once the package is imported."""

import json
import subprocess
import sys

import numpy as np
import pytest

from tests.scripts import jobs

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
    print("result:", json.dumps(result))
    """


def results(folder, imports, launcher=()):
    folder.mkdir()
    done = jobs.call(folder, [*launcher, sys.executable, jobs.write(folder, SOURCE.format(imports))])
    return [json.loads(line.partition("result:")[2]) for line in jobs.succeeded(done).stdout.splitlines()]


def test_data_parallel_equals_one_process(tmp_path, preloaded_python):
    (expected,) = results(tmp_path / "plain", "")
    found = results(tmp_path / "workers", "import tfdist_ext", [*jobs.COMMAND, "run", "--workers", 2, "--"])
    assert len(found) == 2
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
