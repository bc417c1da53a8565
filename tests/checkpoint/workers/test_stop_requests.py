"""SIGTERM at one worker saves and stops all of them, under any policy and however often it arrives."""

import os
import signal

import pytest

import tfdist_ext
from tests.checkpoint import jobs
from tests.synchronous.multi_worker.agreement import linear_model, pairs
from tfdist_ext.checkpoint import EverySteps

pytestmark = pytest.mark.processes


class Preempts(jobs.Seen):
    """Sends SIGTERM after the first execution, and again whenever its state is saved after that."""

    def on_train_batch_end(self, batch, logs=None):
        self.batches.append(batch)
        self.state_dict()

    def state_dict(self):
        if self.batches:
            os.kill(os.getpid(), signal.SIGTERM)
        return {}


def stop_second_worker(directory, interval):
    strategy = tfdist_ext.MultiWorkerMirroredStrategy()
    model = linear_model(strategy, steps_per_execution=10)
    checkpoints = jobs.manager(directory, model, pairs([1] * 200, 2), EverySteps(interval))
    with pytest.raises(SystemExit) as caught:
        jobs.fit(checkpoints, *[Preempts()][: strategy.process_group.rank], epochs=1)
    return caught.value.code, int(model.optimizer.iterations), checkpoints.steps()


@pytest.mark.ci_cases("10")
@pytest.mark.parametrize("interval", [10, 500])
def test_all_workers_save_and_exit_at_the_next_execution(worker_pool, tmp_path, interval):
    results = worker_pool.run(stop_second_worker, directory=str(tmp_path), interval=interval)
    assert list(map(tuple, results)) == [(143, 10, [10])] * 2
