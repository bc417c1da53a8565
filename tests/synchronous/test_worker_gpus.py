"""The choice of the all-reduce from the GPUs of all workers."""

import ctypes
import types

import pytest

from tfdist_ext import errors
from tfdist_ext._src.cluster.host import gpu_identity
from tfdist_ext._src.cluster.host.gpu_identity import Gpu
from tfdist_ext._src.synchronous import backends
from tfdist_ext._src.synchronous.worker_gpus import Worker, decide
from tfdist_ext.cluster import ClusterSpecification, Task

pytestmark = pytest.mark.quick
DEFAULT, NCCL = backends.Request(), backends.Request(asks_for_nccl=True)
A0, A1, B0 = Gpu("a", "00:1b", "u0"), Gpu("a", "00:1c", "u1"), Gpu("b", "00:1b", "u2")


def decision(*gpus, request=DEFAULT, parts=1, has_share=False):
    workers = [
        Worker(
            task=f"worker:{index}",
            backend=request.choose(num_workers=len(gpus), has_gpus=bool(own), is_of_mpirun=False),
            gpus=own,
            num_devices=len(own) * parts or 1,
            has_share=has_share,
        )
        for index, own in enumerate(gpus)
    ]
    return decide(workers, request)


@pytest.mark.parametrize("gpus", [([A0], [A1], [B0]), ([Gpu("a", "0")], [Gpu("a", "1")], [Gpu("b", "")])])
def test_distinct_gpus_use_nccl(gpus):
    found = decision(*gpus)
    assert (found.uses_tensorflow, found.allows_nccl, found.message) == (True, True, "")


@pytest.mark.parametrize(
    ("gpus", "is_warning"),
    [
        (([A0], [A1], [A0]), False),
        (([A0], [A0._replace(host="another container")]), False),
        (([A0], [A0._replace(uuid="another MIG instance")]), False),
        (([A0, A1], [A0, A1]), True),
        (([Gpu("a", "0")], [Gpu("a", "0")]), True),
        (([Gpu("a", "")], [Gpu("a", "1")]), True),
        (([A0], [Gpu("a", "0")]), True),
    ],
)
def test_shared_gpus_avoid_nccl(gpus, is_warning):
    found = decision(*gpus)
    assert (found.uses_tensorflow, found.is_warning) == (False, is_warning)
    assert "share a GPU" in found.message
    named = decision(*gpus, request=backends.Request(all_reduce="tensorflow"))
    assert named.uses_tensorflow and not named.allows_nccl


def test_a_gpu_that_the_launcher_shares_is_no_warning():
    assert not decision([Gpu("a", "0")], [Gpu("a", "0")], has_share=True).is_warning


def test_split_gpus_use_the_ring_of_tensorflow():
    found = decision([A0], [A1], parts=2)
    assert found.uses_tensorflow and not found.allows_nccl


def test_requested_nccl_fails_only_where_it_cannot_work():
    with pytest.raises(ValueError, match="worker:0 and worker:2 use the same one.*CUDA_VISIBLE_DEVICES"):
        decision([A0], [A1], [A0], request=NCCL)
    with pytest.raises(ValueError, match="worker:0 splits one"):
        decision([A0], [A1], request=NCCL, parts=2)
    with pytest.raises(errors.ConfigurationMismatchError, match="worker:1 has none"):
        decision([A0], [], request=NCCL)
    assert decision([Gpu("a", "")], [Gpu("a", "")], request=NCCL).allows_nccl
    assert decision([], [], request=NCCL).uses_tensorflow


def test_workers_of_which_only_some_have_gpus_train_on_cpus_unless_the_ring_is_named():
    found = decision([A0, A1], [])
    assert found.hides_gpus and found.is_warning and not found.uses_tensorflow
    assert not decision([A0], [], request=backends.Request(all_reduce="ring")).hides_gpus


@pytest.mark.parametrize("all_reduce", [None, "ring"])
def test_different_numbers_of_gpus_are_an_error(all_reduce):
    with pytest.raises(errors.ConfigurationMismatchError, match="2 on worker:0, 1 on worker:1"):
        decision([A0, A1], [B0], request=backends.Request(all_reduce=all_reduce))


def test_the_driver_identifies_a_gpu(monkeypatch):
    def fill(buffer, value):
        buffer.value = value
        return 0

    driver = types.SimpleNamespace(
        cuInit=lambda flags: 0,
        cuDeviceGet=lambda device, ordinal: fill(device._obj, ordinal + 4),
        cuDeviceGetPCIBusId=lambda text, size, device: fill(text, b"0000:%02d:00.0" % device.value),
        cuDeviceGetUuid=lambda uuid, device: fill(uuid, bytes([device.value] * 16)),
    )
    monkeypatch.setattr(ctypes, "CDLL", lambda name: driver)
    assert gpu_identity.identify([1])[0][1:] == ("0000:05:00.0", "05" * 16)


@pytest.mark.parametrize(
    ("visible", "places"), [(None, ["0", "1"]), ("3, 2", ["3", "2"]), ("GPU-8f6c,MIG-41b3", ["", ""])]
)
def test_without_a_driver_the_variable_identifies_a_gpu(monkeypatch, visible, places):
    monkeypatch.setattr(ctypes, "CDLL", lambda name: types.SimpleNamespace(cuInit=lambda flags: 100))
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", visible or "")
    if visible is None:
        monkeypatch.delenv("CUDA_VISIBLE_DEVICES")
    assert [gpu.place for gpu in gpu_identity.identify([0, 1])] == places


@pytest.mark.parametrize(("host", "warns"), [("127.0.0.1", False), ("192.0.2.1", True)])
def test_the_secret_of_a_launcher_is_mentioned_only_between_hosts(monkeypatch, caplog, host, warns):
    monkeypatch.setenv("TFDIST_EXT_CLUSTER_SECRET", "correct horse battery")
    cluster = ClusterSpecification.from_jobs({"worker": [f"{host}:1", f"{host}:2"]}, task=Task("worker", 0))
    backends.protection("tensorflow", cluster, None, insecure=True)
    assert ("does not protect gradients" in caplog.text) == warns
