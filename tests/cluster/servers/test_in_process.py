"""A cluster inside one process: started once, found again, and it trains."""

import importlib
import re

import pytest

from tests.cluster import programs
from tfdist_ext.cluster import in_process

pytestmark = pytest.mark.processes


@pytest.mark.parametrize("name", ["num_workers", "num_ps"])
def test_a_cluster_needs_workers_and_ps(name):
    with pytest.raises(ValueError, match=f"`{name}` must be an integer of at least 1; received 0"):
        in_process(**{name: 0})


@pytest.mark.parametrize("name", ["worker_threads", "ps_threads"])
def test_there_is_a_thread_for_each_server(name):
    with pytest.raises(ValueError, match=f"`{name}` must be an integer of at least 3; received 2"):
        in_process(2, 1, **{name: 2})


@pytest.mark.parametrize("sizes", [[1], [4, 64], [100, 2]])
def test_by_default_a_thread_is_free_while_every_worker_computes_and_sends(sizes, monkeypatch):
    module = importlib.import_module("tfdist_ext._src.cluster.servers.in_process")
    monkeypatch.setattr(module, "num_cpus", lambda: 2)
    monkeypatch.setattr(module, "_pool", module._Pool())
    threads = []
    monkeypatch.setattr(module, "start_server", lambda *arguments: threads.append(arguments[-1]))
    for num_workers in sizes:
        in_process(num_workers)
    num_blocking_calls = 2 * max(sizes) + 1  # The last one applies an update.
    assert threads[0] > num_blocking_calls and len(threads) == max(sizes) + 1


def test_it_trains_is_found_again_and_refuses_to_outgrow_its_threads(worker_pool):
    (seen,) = worker_pool.run(programs.train_in_process, num_workers=1, fresh=True)
    refusal = seen.pop("refusal")
    assert seen == {
        "same": True,
        "here": True,
        "task": "chief:0",
        "jobs": {"chief": 1, "worker": 2, "ps": 1},
        "loopback": True,
        "device": "/job:ps/replica:0/task:0/device:CPU:0",
        "total": 190.0,  # 0 + 1 + ... + 19
    }
    assert re.search("3 worker.* needs 9 threads, but TensorFlow cannot add to the 3 ", refusal)
    assert "restart the process" in refusal
