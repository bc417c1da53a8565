"""Jobs whose tasks run in different directories, as on hosts with their own disks, stop if a copy is stale."""

import contextlib
import json
import os
import subprocess
import sys
import time

import pytest

from tests.tools.scripts import jobs
from tfdist_ext._src.cluster.host.ports import ReservedPorts

pytestmark = [pytest.mark.processes, pytest.mark.usefixtures("preloaded_python")]
full = pytest.mark.full
WORKERS, SERVERS = ("worker", "worker"), ("chief", "worker", "ps")
ELASTIC = {"TFDIST_EXT_ELASTIC": "2:2"}
SCRIPT = """\
import keras
import tensorflow as tf
{scope}
import settings

def parse(name):
    return tf.ones([1]), tf.strings.to_number([tf.io.read_file("rows/" + name)]) * settings.SCALE

with scope:
    model = keras.Sequential([keras.Input((1,)), keras.layers.Dense(1, use_bias=False, kernel_initializer="zeros")])
    model.compile(keras.optimizers.SGD(0.5), "mse")
model.fit(tf.data.Dataset.from_tensor_slices(["0", "1"]).map(parse).batch(2), verbose=0, shuffle=False)
print("WEIGHT", model.get_weights()[0].item())
"""
PLAIN = SCRIPT.format(scope="import contextlib\nscope = contextlib.nullcontext()")
OWN = SCRIPT.format(scope="import tfdist_ext\nscope = tfdist_ext.strategy_from_environment().scope()")
# One step of 0.5 on the mean squared error takes the weight from 0 to the mean of the targets.
FILES, RESULT = {"settings.py": 'SCALE = 1.0\nCACHE = "/a"\n', "rows/0": "1", "rows/1": "3"}, "WEIGHT 2.0"


@contextlib.contextmanager
def job(folder, roles, *, script=PLAIN, changes=None, lines=("train.py", "train.py"), variables=None):
    """Yields a function that starts a task by its number. The second has changed files and its own command line."""
    reserved = ReservedPorts(len(roles))
    cluster = {role: [] for role in roles}
    for role, port in zip(roles, reserved.ports, strict=True):
        cluster[role].append(f"127.0.0.1:{port}")
    reserved.release()
    command = [
        sys.executable,
        *([] if "tfdist_ext" in script else ["-m", "tfdist_ext._src.tools.launch.commands.train"]),
    ]
    tasks = []

    def start(number):
        home, role = folder / str(number), roles[number]
        (home / "rows").mkdir(parents=True)
        for name, text in {"train.py": script, **FILES, **(number == 1 and changes or {})}.items():
            (home / name).write_text(text)
        config = {"cluster": cluster, "task": {"type": role, "index": roles[:number].count(role)}}
        own = {"TF_CONFIG": json.dumps(config), "PYTHONHASHSEED": "0", "KERAS_HOME": str(home / ".keras")}
        with (home / "log").open("w") as output:
            tasks.append(
                subprocess.Popen(
                    [*command, *lines[number == 1].split()],
                    cwd=home,
                    env={**os.environ, **own, **(variables or {})},
                    stdin=subprocess.DEVNULL,
                    stdout=output,
                    stderr=output,
                )
            )
        return tasks[-1]

    try:
        yield start
    finally:
        for task in tasks:
            task.kill()
            task.wait()


def run(folder, roles, **options):
    """Runs all tasks of `job`, and returns their exit codes and outputs."""
    with job(folder, roles, **options) as start:
        codes = [task.wait(jobs.SECONDS) for task in list(map(start, range(len(roles))))]
    return codes, [(folder / str(number) / "log").read_text() for number in range(len(roles))]


def assert_all_fail(outcome, words):
    for code, output in zip(*outcome, strict=True):
        assert code != 0 and "ConfigurationMismatchError" in output and words in output, output
        assert "WEIGHT" not in output


def assert_trains(outcome, result=RESULT):
    codes, outputs = outcome
    assert not any(codes) and result in outputs[0], outputs


DIFFERENCES = {
    "script": ({"changes": {"train.py": PLAIN + "pass\n"}}, "the script `train.py`"),
    "flag": ({"lines": ("train.py", "--checkpoints run train.py")}, "the flag `--checkpoints`"),
    "argument": ({"lines": ("train.py --rate 2", "train.py --rate 3")}, "the script's `--rate`"),
    "module": ({"changes": {"settings.py": "SCALE = 2.0\n"}}, "the file `settings.py`"),
    "input": ({"changes": {"rows/1": "5"}}, "The input file `rows/1`"),
}


@pytest.mark.ci_cases("script-fixed", "flag-fixed", "module-fixed", "input-fixed")
@pytest.mark.parametrize("variables", [{}, ELASTIC], ids=["fixed", "elastic"])
@pytest.mark.parametrize("item", DIFFERENCES)
def test_a_difference_stops_all_workers(tmp_path, item, variables):
    options, words = DIFFERENCES[item]
    assert_all_fail(run(tmp_path, WORKERS, variables=variables, **options), words)


UNTIL_STOPPED = PLAIN.replace(".batch(2),", ".batch(2).repeat(), steps_per_epoch=10**6, callbacks=[Pace()],")
UNTIL_STOPPED = UNTIL_STOPPED.replace(
    "model.fit(",
    """\
import pathlib, time

class Pace(keras.callbacks.Callback):
    def on_train_batch_end(self, batch, logs):
        pathlib.Path("started").touch()
        model.stop_training = pathlib.Path("stop").exists()
        time.sleep(0.1)

model.fit(""",
)


@full
@pytest.mark.parametrize("item", ["module", "input"])
def test_a_stale_worker_cannot_join_and_the_others_continue(tmp_path, item):
    options, words = DIFFERENCES[item]
    with job(
        tmp_path, WORKERS, script=UNTIL_STOPPED, variables={"TFDIST_EXT_ELASTIC": "1:2"}, **options
    ) as start:
        first, deadline = start(0), time.monotonic() + jobs.SECONDS
        while not (tmp_path / "0/started").exists():
            assert first.poll() is None and time.monotonic() < deadline, (tmp_path / "0/log").read_text()
            time.sleep(0.1)
        assert_all_fail(([start(1).wait(jobs.SECONDS)], [(tmp_path / "1/log").read_text()]), words)
        (tmp_path / "0/stop").touch()
        assert_trains(([first.wait(jobs.SECONDS)], [(tmp_path / "0/log").read_text()]))


@full
@pytest.mark.parametrize("item", ["argument", "module", "input"])
def test_a_script_with_its_own_strategy(tmp_path, item):
    options, words = DIFFERENCES[item]
    assert_all_fail(run(tmp_path, WORKERS, script=OWN, **options), words)


@full
@pytest.mark.parametrize(
    ("script", "variables"), [(PLAIN, {}), (PLAIN, ELASTIC), (OWN, {})], ids=["fixed", "elastic", "own"]
)
def test_what_belongs_to_a_host_may_differ(tmp_path, script, variables):
    changes = {"train.py": script.replace("\n", "\r\n"), "settings.py": 'SCALE = 1.0  # Two.\nCACHE = "/b"\n'}
    lines = ("train.py --rank 0 --data /a --note x", "train.py --rank 1 --data /b --note y")
    variables = {**variables, "TFDIST_EXT_MAY_DIFFER": "--note"}
    assert_trains(run(tmp_path, WORKERS, script=script, changes=changes, lines=lines, variables=variables))


@full
@pytest.mark.parametrize("roles", [WORKERS, SERVERS], ids=["fixed", "servers"])
def test_input_files_can_be_allowed_to_differ(tmp_path, roles):
    outcome = run(tmp_path, roles, changes={"rows/1": "5"}, variables={"TFDIST_EXT_MAY_DIFFER": "rows/*"})
    assert_trains(outcome, "WEIGHT 3.0")  # The second task reads the second file.


def test_stale_input_on_a_worker_of_parameter_servers(tmp_path):
    assert_all_fail(run(tmp_path, SERVERS, changes={"rows/1": "5"}), "The input file `rows/1`")


@full
def test_a_dataset_from_before_the_connection_to_the_servers(tmp_path):
    early = 'data = tf.data.TextLineDataset(["rows/0", "rows/1"]).batch(2)\nimport tfdist_ext\n'
    fit = "model.fit(data.map(lambda text: (tf.ones([2, 1]), tf.strings.to_number(text)[:, None])), verbose=0)\n"
    script = OWN.replace("import tfdist_ext\n", early).partition("model.fit")[0] + fit
    assert_all_fail(run(tmp_path, SERVERS, script=script, changes={"rows/1": "5"}), "The input file `rows/1`")


@full
def test_workers_are_compared_with_each_other_if_the_chief_has_no_files(tmp_path):
    removal = (
        "import shutil, tfdist_ext\nif tfdist_ext.cluster.resolve().is_chief:\n    shutil.rmtree('rows')\n"
    )
    script = removal + OWN.replace(".batch(2),", ".batch(2).repeat(), steps_per_epoch=1000,")
    outcome = run(tmp_path, ("chief", "worker", "worker", "ps"), script=script, changes={"rows/1": "5"})
    assert_all_fail(outcome, "The input file `rows/1` has other contents on worker:")


@full
def test_a_plain_server_trains_with_a_warning(tmp_path):
    server = (
        "import tensorflow as tf\n"
        "cluster = tf.distribute.cluster_resolver.TFConfigClusterResolver().cluster_spec()\n"
        "tf.distribute.Server(cluster, 'worker', 0).join()\n"
    )
    with job(tmp_path, SERVERS, script=OWN, changes={"train.py": server}) as start:
        chief, *_ = map(start, range(3))
        code, output = chief.wait(jobs.SECONDS), (tmp_path / "0/log").read_text()
    assert_trains(([code], [output]))
    assert "plain `tf.distribute.Server` are not compared" in output


@full
def test_only_the_code_of_the_chief_matters_with_parameter_servers(tmp_path):
    changes = {"train.py": "raise SystemExit(3)\n", "settings.py": "SCALE = 2.0\n"}
    assert_trains(run(tmp_path, SERVERS, changes=changes, lines=("--seed 1 train.py --rate 2", "train.py")))
