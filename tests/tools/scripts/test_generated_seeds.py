"""A script without a seed reads its input as it does without tfdist_ext, and a run can be repeated and resumed."""

import json
import re

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist_ext
from tests.tools.scripts import jobs
from tfdist_ext._src.tools.scripts import seeds

pytestmark = pytest.mark.processes
SCRIPT = """
    import json, os, sys
    import keras, numpy as np, tensorflow as tf

    Dataset = tf.data.Dataset
    x = np.arange(16, dtype="float32")[:, None]
    pairs = Dataset.from_tensor_slices((x, 2**x))

    def noise(*_):
        return tf.random.uniform([1]), tf.random.uniform([1])

    INPUTS = {
        "arrays": lambda: (x, 2**x, 4),
        "map": lambda: (pairs.map(noise).batch(4),),
        "two maps": lambda: (pairs.map(noise).map(lambda a, _: (a, a - tf.random.uniform([1]))).batch(4),),
        "inner shuffle": lambda: (Dataset.range(1).flat_map(lambda _: pairs_shuffled()).batch(4),),
        "seeded": lambda: (pairs.shuffle(16, seed=3).batch(4),),
    }

    def pairs_shuffled():
        return Dataset.from_tensor_slices((x, 2**x)).shuffle(16)

    class Steps(keras.callbacks.Callback):
        def on_train_batch_end(self, batch, logs):
            if int(self.model.optimizer.iterations) == int(os.environ.get("STOP", -1)):
                raise InterruptedError
            print("STEP", json.dumps([self.model.name, int(self.model.optimizer.iterations), float(logs["loss"])]))

    for name in sys.argv[1:]:
        # Nothing is learned, so the losses identify the examples.
        dense = keras.layers.Dense(1, kernel_initializer="zeros")
        model = keras.Sequential([keras.Input((1,)), dense], name=name.replace(" ", "_"))
        model.compile(keras.optimizers.SGD(0.0), "mae")
        for _ in range(2):
            model.fit(*INPUTS[name](), epochs=2, callbacks=[Steps()], verbose=0, shuffle=name == "arrays")
"""
RANDOM = ["arrays", "map", "two maps", "inner shuffle"]


def steps_of(done):
    found = map(json.loads, re.findall(r"STEP (.*)", done.stdout))
    return {(name.replace("_", " "), step): loss for name, step, loss in found}


def epochs_of(steps, name):
    return [tuple(steps[name, first + step] for step in range(4)) for first in (1, 5, 9, 13)]


@pytest.mark.full
@pytest.mark.parametrize("flags", ["--workers 1", "--workers 2", "--workers 1 --ps 1"])
def test_each_epoch_is_new_and_own_seeds_keep_their_numbers(tmp_path, flags):
    script = jobs.write(tmp_path, SCRIPT)
    steps = steps_of(jobs.succeeded(jobs.train(tmp_path, *flags.split(), script, *RANDOM, "seeded")))
    for name in RANDOM:
        assert len(set(epochs_of(steps, name))) == 4, name
    assert min(min(epochs_of(steps, "two maps"))) > 0  # The functions do not share a stream.
    plain = steps_of(jobs.succeeded(jobs.call(tmp_path, [jobs.COMMAND[0], script, "seeded"])))
    assert epochs_of(steps, "seeded") == [pytest.approx(one, rel=1e-6) for one in epochs_of(plain, "seeded")]


@pytest.mark.full
@pytest.mark.parametrize("flags", ["--workers 1", "--workers 2", "--workers 1 --ps 1"])
@pytest.mark.parametrize("name", ["arrays", "map"])
def test_a_resumed_run_equals_one_with_the_printed_seed(tmp_path, flags, name):
    script = jobs.write(tmp_path, SCRIPT)
    saving = [*flags.split(), "--checkpoints", "run", "--checkpoint-every", "1", script, name]
    first = jobs.train(tmp_path, *saving, STOP="15")
    resumed = steps_of(jobs.succeeded(jobs.train(tmp_path, *saving)))
    assert (name, 16) in resumed and (name, 12) not in resumed
    seed = re.search(r"--seed (\d+)", first.stderr + first.stdout)[1]
    whole = steps_of(jobs.succeeded(jobs.train(tmp_path, *flags.split(), "--seed", seed, script, name)))
    assert steps_of(first) | resumed == whole
    assert len(set(epochs_of(whole, name))) == 4


def losses_of_epochs():
    strategy, x = tfdist_ext.MultiWorkerMirroredStrategy(), np.arange(8, dtype="float32")[:, None]
    own_seed = float(tf.random.uniform([], seed=3))
    seeds.set_everywhere(seeds.FIRST_GENERATED_SEED + 1)
    with strategy.scope():
        model = keras.Sequential([keras.Input((1,)), keras.layers.Dense(1, kernel_initializer="zeros")])
        model.compile(keras.optimizers.SGD(0.0), "mae")
    noise = tf.data.Dataset.from_tensor_slices(x).map(lambda one: (one, tf.random.uniform([1]))).batch(4)
    found = []
    note = keras.callbacks.LambdaCallback(on_train_batch_end=lambda _, logs: found.append(logs["loss"]))
    model.fit(x, 2**x, 4, epochs=3, callbacks=[note], verbose=0)
    model.fit(noise, epochs=3, callbacks=[note], verbose=0, shuffle=False)
    assert float(tf.random.uniform([], seed=3)) == own_seed
    return found[::2]


def test_workers_agree_on_new_numbers_in_each_epoch(worker_pool):
    first, second = worker_pool.run(losses_of_epochs, fresh=True)
    assert first == second and len(set(first)) == 6


def orders_of_inputs(is_generated):
    strategy = tfdist_ext.MultiWorkerMirroredStrategy()
    if is_generated:
        seeds.set_everywhere(seeds.FIRST_GENERATED_SEED + 1)
    inputs = tf.data.Dataset.from_tensors(0).repeat(3)
    dataset = inputs.interleave(lambda _: tf.data.Dataset.range(20).shuffle(20), 2, 20, num_parallel_calls=2)
    batches = strategy.experimental_distribute_dataset(dataset.batch(20))
    return [strategy.gather(batch, 0).numpy().tolist() for batch in batches]


@pytest.mark.full
@pytest.mark.parametrize("is_generated", [False, True])
def test_each_input_of_interleave_has_its_own_permutation(worker_pool, is_generated):
    first, second = worker_pool.run(orders_of_inputs, is_generated=is_generated, fresh=True)
    assert first == second and len(set(map(tuple, first))) == 3
    assert all(sorted(order) == list(range(20)) for order in first)


OWN_LOOP = """
    import json
    import keras, numpy as np, tensorflow as tf

    data = tf.data.Dataset.range(4).shuffle(4).map(lambda i: (tf.cast(i, "float32")[None], tf.random.uniform([1])))
    data = data.batch(4)
    model = keras.Sequential([keras.Input((1,)), keras.layers.Dense(1)])
    model.compile("sgd", "mse")
    if tf.distribute.get_strategy().is_leader:
        next(iter(tf.data.Dataset.range(1).map(lambda _: tf.random.uniform([]))))
    seen = []
    for epoch in range(3):
        for x, y in data.take(1):
            model.train_on_batch(x, y)  # It raises if the workers have different batches.
            seen.append((x[:, 0].numpy().tolist(), y[:, 0].numpy().tolist()))
    seen.append([part[:, 0].tolist() for part in next(data.as_numpy_iterator())])
    print("SEEN", json.dumps(seen))
"""


@pytest.mark.full
def test_a_loop_of_the_script_gets_new_numbers_in_each_pass(tmp_path):
    done = jobs.succeeded(jobs.train(tmp_path, "--workers", "2", jobs.write(tmp_path, OWN_LOOP)))
    seen = json.loads(re.search(r"SEEN (.*)", done.stdout)[1])
    assert all(sorted(examples) == [0, 1, 2, 3] for examples, _ in seen)
    assert len({tuple(noise) for _, noise in seen}) == 4
