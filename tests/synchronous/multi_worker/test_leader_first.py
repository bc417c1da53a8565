"""`strategy.leader_first()` runs a block on one worker at a time."""

import os
import pathlib
import shutil
import subprocess
import sys
import time

import keras
import numpy as np
import pytest

import tfdist_ext
from tests.synchronous.multi_worker.agreement import facts_of, linear_model, make_strategy, pairs
from tfdist_ext import errors

pytestmark = pytest.mark.processes


def prepare(folder, is_elastic=False):
    strategy = make_strategy(elastic=tfdist_ext.Elastic(min_workers=3) if is_elastic else None)
    rank, folder = strategy.extended.worker_index, pathlib.Path(folder)
    with strategy.leader_first(), strategy.leader_first():
        (folder / "inside").mkdir()  # Fails if another worker is in the block.
        shutil.rmtree(folder / "data", ignore_errors=True)
        (folder / "data").mkdir()
        with (folder / "order").open("a") as file:
            file.write(str(rank))
        time.sleep(0.1)
        (folder / "inside").rmdir()
    order = (folder / "order").read_text()
    model = linear_model(strategy, lambda: keras.optimizers.SGD(0.5))
    with pytest.raises(RuntimeError, match="`fit` needs all workers"), strategy.leader_first():
        if is_elastic or rank == 0:
            model.fit(pairs([4, 4, 4], 3), verbose=0)
    model.fit(pairs([4, 4, 4], 3), verbose=0, shuffle=False)
    return order, float(model.get_weights()[0][0, 0])


def test_workers_run_the_block_in_order_and_leave_it_together(worker_pool, tmp_path):
    assert (
        worker_pool.run(prepare, num_workers=3, folder=str(tmp_path), timeout_seconds=200)
        == [("012", 4.0)] * 3
    )


def prepare_elastic(folder):
    os.environ["KERAS_HOME"] = folder
    return prepare(folder, is_elastic=True)


@pytest.mark.full
def test_elastic_workers_run_the_block_one_at_a_time(worker_pool, tmp_path):
    results = worker_pool.run(
        prepare_elastic, num_workers=3, folder=str(tmp_path), fresh=True, timeout_seconds=200
    )
    assert [weight for _, weight in results] == [4.0] * 3
    assert sorted((tmp_path / "order").read_text()) == ["0", "1", "2"]


def fail_in_the_block():
    strategy = make_strategy()
    rank, found = strategy.extended.worker_index, []

    def create_variable():
        with strategy.scope():
            keras.Variable(np.ones(2))

    for failing, act in ((0, lambda: 1 / 0), (1, lambda: 1 / 0), (0, create_variable)):
        with pytest.raises(Exception) as caught, strategy.leader_first():  # noqa: PT011, PT012
            if rank == failing:
                act()
        found.append(facts_of(caught.value))
    strategy.process_group.barrier("still usable")
    return found


def test_an_exception_or_communication_is_one_error_on_each_worker(worker_pool):
    leader, other = worker_pool.run(fail_in_the_block)
    assert [one["type"] for one in leader[:2]] == ["ZeroDivisionError", "PeerInputError"]
    assert [one["type"] for one in other] == ["PeerInputError", "ZeroDivisionError", "PeerInputError"]
    assert (
        other[0]["message"]
        == "worker:0 failed in `strategy.leader_first()`: ZeroDivisionError: division by zero"
    )
    assert "needs all workers" in leader[2]["message"] and "needs all workers" in other[2]["message"]


def outlast_the_timeout_and_die():
    options = tfdist_ext.experimental.CommunicationOptions(timeout_seconds=5)
    strategy = make_strategy(communication_options=options)
    with strategy.leader_first():
        time.sleep(7 * strategy.is_leader)
    with pytest.raises(errors.PeerLostError), strategy.leader_first():
        os._exit(3)
    return "noticed"


@pytest.mark.full
def test_the_block_has_no_collective_timeout_but_a_lost_leader_is_noticed(worker_pool):
    _, other = worker_pool.outcomes(outlast_the_timeout_and_die, fresh=True, timeout_seconds=200)
    assert other.succeeded and other.result == "noticed", other


SCRIPT = """
import os, keras, numpy as np, tensorflow as tf
def note(text):
    os.mkdir("inside")
    open("order", "a").write(text)
    os.rmdir("inside")
note("a")
with tf.distribute.get_strategy().leader_first():
    note("b" + os.environ["TF_CONFIG"].rpartition('"index": ')[2][0])
note("c")
model = keras.Sequential([keras.Input((1,)), keras.layers.Dense(1)])
model.compile("sgd", "mse")
model.fit(np.ones((4, 1)), np.ones((4, 1)))
"""


@pytest.mark.full
def test_the_block_and_the_turns_of_the_train_command_keep_one_order(preloaded_python, tmp_path):
    (tmp_path / "script.py").write_text(SCRIPT)
    command = [sys.executable, "-m", "tfdist_ext", "train", "--workers", "2", "script.py"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=300)
    assert done.returncode == 0, done
    assert (tmp_path / "order").read_text() == "ab0b1c"
