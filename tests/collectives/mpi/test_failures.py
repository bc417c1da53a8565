"""A lost, finished or late rank gives the others a typed error, and no process waits for it at exit."""

import os
import signal
import sys
import threading

import keras
import pytest
import tensorflow as tf

import tfdist_ext
from tests.collectives.mpi import ranks
from tests.synchronous.multi_worker.agreement import facts_of, linear_model, pairs
from tests.synchronous.multi_worker.test_survivors import endless_epoch, lost, say
from tfdist_ext._src.collectives.transport import topology

pytestmark = [pytest.mark.processes, pytest.mark.mpi, pytest.mark.full]


def with_deadline(seconds, **arguments):
    options = tf.distribute.experimental.CommunicationOptions(timeout_seconds=seconds)
    return tfdist_ext.MultiWorkerMirroredStrategy(communication_options=options, **arguments)


def train_until_lost():
    strategy = tfdist_ext.MultiWorkerMirroredStrategy()
    error = lost(lambda: endless_epoch(strategy))
    say("survived")
    return error, str(strategy.last_failure)


@pytest.mark.full
@pytest.mark.parametrize(
    ("signum", "size"),
    [
        (signal.SIGKILL, 3),
        (signal.SIGSTOP, 3),
        (signal.SIGKILL, topology.LARGE_GROUP),
    ],
)
def test_survivors_name_the_lost_rank_and_exit(signum, size):
    with ranks.started(size) as group:
        group.begin(train_until_lost)
        group.wait_for("in mid-epoch")
        group.processes[1].send_signal(signum)
        for rank in (0, *range(2, size)):
            group.wait_for("survived", rank=rank)
        outcomes = group.outcomes(timeout_seconds=20, grace_seconds=20)
        for rank in (0, *range(2, size)):
            error, kept = outcomes[rank].result
            assert error["task"] == "worker:1" and "worker:1" in error["message"]
            assert error["step"] >= 4 and kept == error["message"]
            # `close` kills a process that hangs, and then returns a negative code.
            assert group.processes[rank].close() == 0


def skip_a_collective(leaves):
    group = with_deadline(600 if leaves else 5).process_group
    if group.rank == 1:
        return group.close() if leaves else None
    with pytest.raises(tfdist_ext.CollectiveError) as caught:
        group.all_reduce(1.0, name="alone")
    with pytest.raises(RuntimeError, match="MPI cannot be restarted"):
        with_deadline(600 if leaves else 5)
    return facts_of(caught.value)


@pytest.mark.parametrize(
    ("leaves", "kind", "words"),
    [
        pytest.param(True, "PeerLostError", "worker:1 exited", marks=pytest.mark.ci),
        (False, "CollectiveTimeoutError", "timeout_seconds"),
    ],
)
def test_a_rank_that_does_not_join(leaves, kind, words):
    with ranks.started() as group:
        error, _ = group.run(skip_a_collective, leaves=leaves)
    assert (error["type"], error["collective"]) == (kind, "alone")
    assert words in error["message"]


def connect():
    return with_deadline(4).process_group.all_reduce(1, name="x")


def test_a_finished_rank_waits_for_a_running_one_beyond_the_deadline():
    with ranks.started() as group:
        assert group.run(connect, reset=False) == [2, 2]
        closing = threading.Thread(target=group.processes[1].close, args=(60,))
        closing.start()
        assert group.processes[1].exit_code(8) is None
        assert group.processes[0].close() == 0
        closing.join()
        assert group.processes[1].exit_code(0) == 0


def freeze_after_the_other_has_left():
    group = with_deadline(4).process_group
    if group.rank == 0:
        group.close()
        return
    with pytest.raises(tfdist_ext.PeerLostError):
        group.barrier("left", stream="side")
    sys.stdout.write("freezing\n")
    sys.stdout.flush()
    os.kill(os.getpid(), signal.SIGSTOP)


def test_a_finished_rank_does_not_wait_forever_for_a_frozen_one():
    with ranks.started() as group:
        group.begin(freeze_after_the_other_has_left)
        group.wait_for("freezing", rank=1)
        assert group.processes[0].close(60) == 1
        group.wait_for("did not respond for 4 s", rank=0)


def start_alone(joins):
    os.environ.pop("TF_CONFIG")
    if joins:
        with pytest.raises(tfdist_ext.StartupTimeoutError, match="Not all MPI ranks started within 1 s"):
            tfdist_ext.MultiWorkerMirroredStrategy(start_timeout_seconds=1)


def test_initialization_has_a_deadline():
    with ranks.started() as group:
        group.run(start_alone, per_worker=[{"joins": True}, {"joins": False}])
        assert group.processes[0].close() == 0


def build_different_models():
    strategy = tfdist_ext.MultiWorkerMirroredStrategy()
    with strategy.scope(), pytest.raises(tfdist_ext.ConfigurationMismatchError, match="different models"):
        keras.layers.Dense(1 + strategy.extended.worker_index).build((None, 1))
    return True


def mix_backends():
    backend = ["ring", "mpi"][tfdist_ext.cluster.resolve().rank]
    with pytest.raises(tfdist_ext.ConfigurationMismatchError, match="differ in mpi"):
        tfdist_ext.MultiWorkerMirroredStrategy(all_reduce=backend, on_mismatch="warn")
    return True


@pytest.mark.parametrize("program", [build_different_models, mix_backends])
def test_workers_that_differ(mpi_pool, program):
    assert mpi_pool.run(program) == [True, True]


def use_mpi_without_a_launcher(variables):
    if variables:
        del os.environ["TF_CONFIG"]
    os.environ.update(variables, UCX_TLS="self,sm")
    with pytest.raises(tfdist_ext.ClusterSpecError, match="2 workers, but MPI_COMM_WORLD has size 1"):
        tfdist_ext.MultiWorkerMirroredStrategy(all_reduce=None if variables else "mpi")
    return True


@pytest.mark.parametrize("variables", [{}, {"MV2_COMM_WORLD_SIZE": "2"}], ids=["TF_CONFIG", "another MPI"])
def test_ranks_that_do_not_know_each_other_do_not_train(worker_pool, variables):
    assert all(worker_pool.run(use_mpi_without_a_launcher, fresh=True, variables=variables))


def train_alone():
    del os.environ["TF_CONFIG"]
    os.environ["UCX_TLS"] = "self,sm"
    model = linear_model(tfdist_ext.MultiWorkerMirroredStrategy(all_reduce="mpi"))
    model.fit(pairs([1, 3], 2), verbose=0)
    return model.get_weights()[0].item()


def test_a_single_process_needs_no_launcher(worker_pool):
    # One step of SGD from zero gives 2 * mean(1, 3).
    assert worker_pool.run(train_alone, num_workers=1, fresh=True) == [4.0]
