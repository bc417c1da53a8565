"""Which tasks of a parameter server job get a GPU, and which GPUs are reported as idle."""

import pytest
import tensorflow as tf

from tfdist_ext._src.cluster.host import gpus, idle_gpus
from tfdist_ext._src.tools.launch.jobs import ray
from tfdist_ext._src.tools.launch.jobs.plan import JobShape, plan_environments
from tfdist_ext.cluster import ClusterSpecification, Task

pytestmark = pytest.mark.quick
SHAPE = JobShape(chief=True, num_ps=1, num_workers=2, evaluator=True)
JOBS = {"chief": ["a:1"], "ps": ["a:2"], "worker": ["a:3", "b:3", "a:4"]}


@pytest.fixture
def usage(monkeypatch):
    """Returns the indices that a task on a host with some GPUs keeps, and its report."""

    def of(task, num_gpus):
        physical = [tf.config.PhysicalDevice(f"/physical_device:GPU:{i}", "GPU") for i in range(num_gpus)]
        visible = list(physical)
        monkeypatch.setattr(gpus, "_before_division", [])
        monkeypatch.setattr(idle_gpus.gpu_identity, "_ask_driver", lambda ordinal: None)
        monkeypatch.setattr(tf.config, "list_physical_devices", lambda kind: physical)
        monkeypatch.setattr(tf.config, "get_visible_devices", lambda kind: list(visible))
        monkeypatch.setattr(
            tf.config, "set_visible_devices", lambda kept, kind: visible.__setitem__(slice(None), kept)
        )
        cluster = ClusterSpecification.from_jobs(JOBS, task=task)
        report = idle_gpus.keep_needed_gpu(cluster, computes=task.type == "worker")
        return list(map(gpus.ordinal_of, visible)), report

    monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)
    return of


@pytest.mark.parametrize(("num_gpus", "kept", "idle"), [(1, [0], None), (2, [1], None), (4, [1], "2 GPU(s)")])
def test_the_tasks_of_a_host_that_see_all_gpus_take_one_each(usage, num_gpus, kept, idle):
    tasks = [Task("worker", 0), Task("worker", 2), Task("ps", 0), Task("chief", 0)]
    found = {str(task): usage(task, num_gpus) for task in tasks}
    assert [indices for indices, _ in found.values()] == [[0], kept, [], []]
    warning = idle_gpus.describe_idle({task: report for task, (_, report) in found.items()})
    assert warning is None if idle is None else warning.startswith(f"{idle} of worker:0 will stay idle")


def test_the_gpu_of_a_server_on_another_host_is_idle():
    worker, server = {"offered": [("a", "0")], "used": [("a", "0")]}, {"offered": [("b", "0")], "used": []}
    assert "1 GPU(s) of ps:0 will" in idle_gpus.describe_idle({"worker:0": worker, "ps:0": server})


def test_the_launcher_gives_gpus_to_workers_and_the_evaluator(usage, monkeypatch):
    planned = plan_environments(SHAPE, [1, 2, 3, 4], num_threads=4, inherited={})
    assert [own.get("CUDA_VISIBLE_DEVICES") for own in planned.values()] == ["-1", "-1", None, None, None]
    assert [gpus.own_gpus(3, own) for own in planned.values()][2:] == [range(1), range(1, 2), range(2, 3)]
    monkeypatch.setenv(gpus.SHARE, planned[Task("worker", 1)][gpus.SHARE])
    kept, report = usage(Task("worker", 1), 3)
    assert kept == [1] and idle_gpus.describe_idle({"worker:1": report}) is None


def test_ray_reserves_gpus_for_workers_and_the_evaluator():
    needs = [ray._needs_of(task, {"CPU": 2, "GPU": 1}, SHAPE) for task in SHAPE.tasks()]
    assert needs == [{"CPU": 2}] * 2 + [{"CPU": 2, "GPU": 1}] * 3
