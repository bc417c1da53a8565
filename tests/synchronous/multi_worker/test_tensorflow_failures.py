"""Lost workers, timeouts and resuming over TensorFlow's collectives, with two devices per worker."""

import os
import signal

import keras
import pytest

import tfdist_ext
from tests.support.tiers import short
from tests.synchronous.multi_worker.agreement import (
    assert_identical,
    facts_of,
    linear_model,
    make_strategy,
    pairs,
)
from tests.synchronous.multi_worker.test_survivors import NEVER_SECONDS, die, free_addresses, join, say
from tfdist_ext._src.base import compat
from tfdist_ext.checkpoint import EverySteps, TrainingCheckpointManager, TrainingState
from tfdist_ext.testing import start_processes

pytestmark = pytest.mark.processes


def start_alone():
    with pytest.raises(tfdist_ext.StartupTimeoutError, match="worker:1"):
        join(free_addresses(2), 0, all_reduce="tensorflow", start_timeout_seconds=0.2)


@pytest.mark.full
def test_a_missing_worker_times_out(worker_pool):
    worker_pool.run(start_alone, num_workers=1, devices=2, fresh=True)


def after_batch(number, action):
    class Trigger(keras.callbacks.Callback):
        def on_train_batch_end(self, batch, logs=None):
            if batch == number:
                action()

    return Trigger()


def train_until_a_failure(fault):
    strategy = make_strategy(
        all_reduce="tensorflow",
        peer_timeout_seconds=10.0 if fault == "stopped" else NEVER_SECONDS,
        communication_options=compat.CommunicationOptions(
            timeout_seconds=10 if fault == "late" else NEVER_SECONDS
        ),
    )
    group = strategy.process_group

    def exit_normally():
        group.close()
        os._exit(0)

    def meet():
        group.barrier("timed out", stream="test", timeout_seconds=120)

    actions = {"stopped": lambda: os.kill(os.getpid(), signal.SIGSTOP), "exits": exit_normally, "late": meet}
    is_victim = group.rank == (0 if fault == "chief killed" else 1)
    callbacks = [after_batch(3, actions.get(fault, die))] if is_victim else []
    model = linear_model(strategy, lambda: keras.optimizers.SGD(0.01))
    with pytest.raises(tfdist_ext.CollectiveError) as caught:
        model.fit(pairs([1, 3, 5, 7], 4).repeat(), steps_per_epoch=10**9, callbacks=callbacks, verbose=0)
    assert strategy.last_failure is caught.value
    with pytest.raises(RuntimeError, match="Restart the process"):
        make_strategy(all_reduce="tensorflow")
    if fault == "late" and not is_victim:
        meet()
    say("survived")
    return facts_of(caught.value)


@pytest.mark.parametrize("fault", short(["killed"], ["killed", "chief killed", "stopped", "exits"]))
def test_the_survivor_names_the_lost_worker_and_can_exit(fault):
    victim, survivor = (0, 1) if fault == "chief killed" else (1, 0)
    with start_processes(train_until_a_failure, devices=2, fault=fault) as group:
        if fault == "stopped":
            group.wait_for("survived", rank=survivor)
            group.kill(victim)
        outcome = group.outcomes()[survivor]
        assert outcome.succeeded, outcome
        assert (outcome.result["type"], outcome.result["task"]) == ("PeerLostError", f"worker:{victim}")
        assert group.close()[survivor] == 0


@pytest.mark.full
def test_a_late_worker_times_out_on_both_sides(worker_pool):
    for facts in worker_pool.run(
        train_until_a_failure, devices=2, fresh=True, timeout_seconds=120, fault="late"
    ):
        assert facts["type"] == "CollectiveTimeoutError" and "TensorFlow's all-reduce" in facts["message"]


def train_with_checkpoints(directory, is_killed=False):
    keras.utils.set_random_seed(3)
    strategy = make_strategy(all_reduce="tensorflow")
    with strategy.scope():
        layers = [keras.layers.Dense(4), keras.layers.Dropout(0.3), keras.layers.BatchNormalization()]
        model = keras.Sequential([keras.Input((1,)), *layers, keras.layers.Dense(1)])
        model.compile("adam", "mse")
    state = TrainingState(model, pairs(range(49), 1).unbatch().shuffle(49, seed=1).batch(8))
    manager = TrainingCheckpointManager(state, directory, save=EverySteps(2))
    first_batches = []
    callbacks = [manager.keras_callback(), after_batch(0, lambda: first_batches.append(0))]
    callbacks.append(after_batch(3, manager.wait))
    if is_killed and strategy.extended.worker_index == 1:
        callbacks.append(after_batch(4, die))
    model.fit(state.dataset, epochs=2, callbacks=callbacks, verbose=0)
    return len(first_batches), [
        variable.numpy() for variable in (*model.variables, *model.optimizer.variables)
    ]


@pytest.mark.full
def test_a_killed_job_resumes_bit_for_bit(worker_pool, tmp_path):
    layout = {"devices": 2, "fresh": True, "timeout_seconds": 120}
    whole = worker_pool.run(train_with_checkpoints, directory=str(tmp_path / "whole"), **layout)
    layout["directory"] = str(tmp_path / "killed")
    survivor, victim = worker_pool.outcomes(train_with_checkpoints, is_killed=True, **layout)
    assert victim.exit_code == -signal.SIGKILL and "PeerLostError" in str(survivor.failure)
    resumed = worker_pool.run(train_with_checkpoints, **layout)
    assert [count for count, _ in whole + resumed] == [2, 2, 1, 1]
    assert_identical([values for _, values in whole + resumed])
