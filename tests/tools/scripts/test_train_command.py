"""`tfdist-ext train` runs a script as Python does, and its workers take turns."""

import json
import os
import re
import sys

import numpy as np
import pytest

from tests.tools.scripts import jobs

pytestmark = [pytest.mark.processes, pytest.mark.usefixtures("preloaded_python")]

MODEL = """
import ctypes, json, os, random, sys
import keras, numpy as np, tensorflow as tf
RANK = json.loads(os.environ.get("TF_CONFIG", '{"task": {"index": 0}}'))["task"]["index"]
x = np.linspace(0, 1, 16, dtype="float32").reshape(8, 2)
def note(text):
    # Through the C library, so that the line of every worker arrives.
    descriptor = ctypes.CDLL(None).open(b"notes", os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o666)
    os.write(descriptor, f"{RANK} {text}\\n".encode())
    os.close(descriptor)
def new_model():
    model = keras.Sequential([keras.Input((2,)), keras.layers.Dense(1)])
    model.compile("sgd", "mse")
    return model
def fit(model):
    model.fit(x, x[:, :1], verbose=0)
    return model.distribute_strategy.num_replicas_in_sync
"""


def script(folder, source):
    (folder / "parts.py").write_text(MODEL)
    return jobs.write(folder, source)


def notes(folder):
    return (folder / "notes").read_text().splitlines()


def test_arguments_imports_and_traceback_are_those_of_python(tmp_path):
    (tmp_path / "src").mkdir()
    jobs.write(tmp_path / "src", "def divide(number):\n    return number / 0\n", "beside.py")
    source = """
        import logging, sys
        import beside
        logging.basicConfig(stream=sys.stdout, format="mine: %(message)s")
        logging.warning("%s", (sys.argv, __file__, __name__, __spec__, sys.path[0], sys.modules["__main__"].beside))
        beside.divide(1)
        """
    command = [f"src/{jobs.write(tmp_path / 'src', source)}", "--workers", "5", "--", "-h", "a b"]
    expected = jobs.call(tmp_path, [sys.executable, *command], PRELOADED_PYTHON="")
    found = jobs.train(tmp_path, "--seed", 1, *command)
    assert (found.returncode, found.stdout) == (1, expected.stdout) and expected.stdout.startswith("mine:")
    assert found.stderr.endswith(expected.stderr) and found.stderr.count("Traceback") == 1


@pytest.mark.full
def test_workers_take_turns_and_the_leader_runs_the_end_alone(tmp_path):
    source = """
        import shutil, time
        from parts import *
        def prepare(name):
            note(f"begins {name}")
            os.mkdir(name)
            time.sleep(0.2)
            note(f"ends {name}")
        prepare("first")
        os.remove("stale")
        model = new_model()
        prepare("second")
        np.random.rand(RANK)
        fit(model)
        note(f"draws {random.random()} {np.random.rand()} {np.random.default_rng().random()}")
        keras.backend.clear_session()
        tf.config.threading.set_intra_op_parallelism_threads(7)
        replicas = fit(new_model())
        try:
            model.predict(x, verbose=0)
        finally:
            note(f"finishes on {replicas}")
        sys.exit(3)
        """
    (tmp_path / "stale").touch()
    done = jobs.train(tmp_path, "--workers", 3, script(tmp_path, source))
    assert done.returncode == 3, done.stderr
    lines = notes(tmp_path)
    assert lines[:12] == [
        f"{rank} {what} {name}"
        for name in ("first", "second")
        for rank in range(3)
        for what in ("begins", "ends")
    ]
    assert len({line.partition(" ")[2] for line in lines[12:15]}) == 1
    assert lines[15:] == ["0 finishes on 3"]
    assert done.stderr.count("`set_intra_op_parallelism_threads` is ignored") == 1


def test_a_hand_written_loop_is_one_error_but_other_tapes_work(tmp_path):
    source = """
        from parts import *
        model, image = new_model(), tf.Variable(x)
        def step(variables):
            with tf.GradientTape() as tape:
                loss = tf.reduce_sum(model(image))
            keras.optimizers.SGD(1.0).apply_gradients(zip(tape.gradient(loss, variables), variables))
        step([image])
        np.testing.assert_allclose(image.numpy(), x - model.get_weights()[0].T, rtol=1e-6)
        print("the image was optimized")
        step(model.trainable_variables)
        """
    done = jobs.train(tmp_path, script(tmp_path, source))
    assert (done.returncode, done.stdout) == (1, "the image was optimized\n"), done.stderr
    assert done.stderr.count("NotImplementedError: This script trains with a hand-written loop") == 1
    assert "synchronous-training.md#custom-training-loops" in done.stderr.splitlines()[-1]


@pytest.mark.full
def test_predictions_use_the_leaders_arrays(tmp_path):
    source = """
        from parts import *
        model = new_model()
        kernel, bias = model.get_weights()
        for predict in (model.predict, model.predict_on_batch):
            np.testing.assert_allclose(predict(tf.constant(x + RANK)), x @ kernel + bias, atol=1e-6)
        print("they are the leader's")
        model.predict(x[RANK:])
        """
    done = jobs.train(tmp_path, script(tmp_path, source))
    assert "they are the leader's" in done.stdout, done.stderr
    assert done.returncode == 1 and "passed different inputs" in done.stderr


OWN_STRATEGY = """
    import tfdist_ext
    from parts import *
    strategy = {}
    with strategy.scope():
        model = new_model()
    draws = np.random.rand(), random.random(), float(tf.random.uniform([]))
    note(json.dumps([fit(model), model.distribute_strategy is strategy, *draws]))
    """


@pytest.mark.full
@pytest.mark.parametrize(
    ("strategy", "num_workers", "num_streams"),
    [
        ("tfdist_ext.MultiWorkerMirroredStrategy(peer_timeout_seconds=60)", 2, 2),
        ("tf.distribute.MirroredStrategy()", 1, 1),
        ("getattr(tfdist_ext, 'MultiWorkerMirroredStrategy')()", 2, 2),
        ("keras.utils.set_random_seed(1) or getattr(tfdist_ext, 'MultiWorkerMirroredStrategy')()", 2, 1),
    ],
)
def test_a_script_keeps_its_strategy(strategy, num_workers, num_streams, tmp_path):
    done = jobs.succeeded(jobs.train(tmp_path, script(tmp_path, OWN_STRATEGY.format(strategy))))
    found = [json.loads(line.partition(" ")[2]) for line in notes(tmp_path)]
    assert [entry[:2] for entry in found] == [[num_workers, True]] * num_workers
    assert [len({entry[column] for entry in found}) for column in (2, 3, 4)] == [num_streams] * 3
    assert ("still share one random seed" in done.stderr) == (num_streams < num_workers)


OWN_PASS = """
    from parts import *
    strategy = tf.distribute.get_strategy()
    def own(context):
        return tf.data.Dataset.range(7).shard(context.num_input_pipelines, context.input_pipeline_id).batch(2)
    batches = strategy.distribute_datasets_from_function(own)
    note([strategy.gather(batch, 0).numpy().tolist() for batch in batches])
    with open("log", "a") as log:
        log.write("once")
    try:
        strategy.distribute_datasets_from_function(lambda _: tf.data.Dataset.range(7).shuffle(7).batch(2))
    except ValueError as error:
        print(error)
    strategy.distribute_datasets_from_function(lambda _: tf.data.Dataset.range(RANK, 8, 2).shuffle(4).batch(2))
    fit(new_model())
    """


@pytest.mark.full
def test_a_script_reads_a_dataset_function_that_divides_the_examples(tmp_path):
    done = jobs.succeeded(jobs.train(tmp_path, "--workers", "2", script(tmp_path, OWN_PASS)))
    assert "returns the same batches on every worker" in done.stdout
    assert sorted(notes(tmp_path)) == [f"{rank} [[0, 2, 1, 3], [4, 6, 5]]" for rank in (0, 1)]
    assert (tmp_path / "log").read_text() == "once"


@pytest.mark.full
def test_a_strategy_for_one_process_gets_one_worker(tmp_path):
    source = "def main():\n    tf.distribute.MirroredStrategy()\nopen('once', 'x')"
    done = jobs.succeeded(jobs.train(tmp_path, "--workers", "2", script(tmp_path, source)))
    assert done.stderr.count("starting 1 worker instead of 2") == 1 and (tmp_path / "once").exists()


@pytest.mark.full
@pytest.mark.parametrize(
    ("before", "training", "after"),
    [
        ("sys.argv[1:] and create()", "new_model().fit(x, x[:, :1])", ""),
        ("strategy = create()", "new_model().train_on_batch(x, x[:, :1])", ""),
        ("", "keras.optimizers.SGD().apply([tf.constant(1.0)], [keras.Variable(1.0)])", ""),
        ("", "new_model().fit(x, x[:, :1])", "sys.argv[1:] and create()"),
    ],
    ids=["not created", "not used", "custom loop", "not created later"],
)
def test_tasks_do_not_train_separate_models(before, training, after, tmp_path):
    source = f"""
        from parts import *
        import tfdist_ext
        def create():
            return tfdist_ext.MultiWorkerMirroredStrategy()
        {before}
        {training}
        print("trained")
        {after}
        """
    done = jobs.train(tmp_path, script(tmp_path, source))
    assert done.returncode and ("trained" in done.stdout) == bool(after), done.stderr
    assert re.search(r"would train a separate model at \S+script.py, line 7.*--workers 1", done.stderr)


@pytest.mark.full
def test_a_script_can_train_a_baseline_before_it_uses_its_strategy(tmp_path):
    source = """
        from parts import *
        import tfdist_ext
        fit(new_model())
        with tfdist_ext.MultiWorkerMirroredStrategy().scope():
            print(fit(new_model()))
        fit(new_model())
        """
    assert jobs.succeeded(jobs.train(tmp_path, script(tmp_path, source))).stdout == "2\n"


@pytest.mark.full
@pytest.mark.parametrize("flags", [[], ["--checkpoints=run"]], ids=["plain", "checkpoints"])
@pytest.mark.parametrize(
    ("call", "num_replicas"),
    [
        ("with helper.mirrored().scope(): train()", 2),
        ("with helper.one_device().scope(): train()", 2),
        ("concurrent.futures.ThreadPoolExecutor().submit(train).result()", 1),
    ],
    ids=["mirrored", "one device", "thread"],
)
def test_a_model_outside_the_scope_of_the_command_equals_one_device(call, num_replicas, flags, tmp_path):
    helper = """
        import tensorflow as tf
        mirrored, one_device = tf.distribute.MirroredStrategy, lambda: tf.distribute.OneDeviceStrategy("CPU:0")
        """
    source = f"""
        from parts import *
        import concurrent.futures, helper
        def train():
            model = new_model()
            model.fit(x, x[:, :1], batch_size=4, epochs=2, shuffle=False, verbose=0)
            with open("results", "a") as file:
                print(model.distribute_strategy.num_replicas_in_sync, *model.get_weights()[0].ravel(), file=file)
        {call}
        fit(new_model())
        """
    jobs.write(tmp_path, helper, "helper.py")
    jobs.plain(tmp_path, 1, script(tmp_path, source), PYTHONPATH=os.pathsep.join([".", *sys.path]))
    jobs.succeeded(jobs.train(tmp_path, "--seed=1", *flags, "script.py"))
    expected, found = np.loadtxt(tmp_path / "results")
    # Values of about 1, after four updates whose float32 sums are in another order.
    np.testing.assert_allclose(found, [num_replicas, *expected[1:]], atol=1e-6)


@pytest.mark.full
def test_without_turns_all_workers_run_everything(tmp_path):
    done = jobs.succeeded(
        jobs.train(tmp_path, "--no-turns", script(tmp_path, "from parts import *\nnote('ran')"))
    )
    assert sorted(notes(tmp_path)) == ["0 ran", "1 ran"]
    assert done.stderr.count("Nothing was distributed") == 1


@pytest.mark.full
def test_under_tf_config_it_is_one_task(tmp_path, monkeypatch):
    monkeypatch.delenv("PRELOADED_PYTHON")  # Its processes have their own hash seeds.
    monkeypatch.setenv(
        "TF_ENABLE_ONEDNN_OPTS", "0"
    )  # On some CPUs, TensorFlow announces it at any log level.
    source = """
        from parts import *
        words = list({f"word {number}" for number in range(20)})
        note(f"{words} {tf.random.uniform(()).numpy()}")
        print("replicas:", fit(new_model()))
        sys.exit(4)
        """
    codes, logs = jobs.train_as_tasks(tmp_path, 2, script(tmp_path, source))
    assert codes == [4, 4], logs
    first, second = notes(tmp_path)
    assert (first[0], second[0]) == ("0", "1") and first[1:] == second[1:]
    assert "replicas: 2" in logs[0] and re.search(r"--seed \d+", logs[0]) and logs[1] == ""


@pytest.mark.full
@pytest.mark.parametrize("flags", [[], ["--requeue-dropped"]], ids=["default", "earlier flag"])
def test_backup_workers_skip_no_example(tmp_path, flags):
    # Each example has a weight of its own, which stays zero unless the example is trained.
    source = """
        import keras, numpy as np
        layer = keras.layers.Dense(1, use_bias=False, kernel_initializer="zeros")
        model = keras.Sequential([keras.Input((96,)), layer])
        model.compile("sgd", "mse")
        model.fit(np.eye(96), np.ones(96), batch_size=4, verbose=0)
        print("trained", np.count_nonzero(model.get_weights()[0]))
        """
    cluster = "--workers 3 --ps 1 --update-policy synchronous:1".split()
    done = jobs.train(tmp_path, *cluster, *flags, jobs.write(tmp_path, source))
    assert done.returncode == 0, done.stderr
    assert "differ" not in done.stderr and done.stdout == "trained 96\n"
