"""Workers treat a file as their own only if no earlier worker can have it."""

import concurrent.futures
import os
import threading

import pytest

from tfdist_ext._src.tools.scripts.files import disks

pytestmark = pytest.mark.quick
DISK, NFS = ["ext4", "8:1", "/"], ["nfs4", "0:50", "/"]


def host(kernel, data=None, home="/home"):
    return disks.Host(kernel=kernel, mounts={"/": DISK, **({"/data": data} if data else {})}, homes=[home])


@pytest.mark.parametrize(
    ("hosts", "expected"),
    [
        ([host("a"), host("a")], [0, 0]),
        ([host("a"), host("b"), host("a"), host("b")], [0, 1, 0, 1]),
        ([host("a", NFS), host("b", ["nfs4", "0:77", "/"])], [0, 0]),
        # One of the hosts is the file server.
        ([host("a"), host("b", NFS)], [0, 0]),
        ([host("a", NFS), host("b")], [0, 0]),
        ([host("a", ["newfs", "0:1", "/"]), host("b", ["newfs", "0:1", "/"])], [0, 0]),
        # Containers with their own volumes, and with a directory of the node.
        ([host("a", ["ext4", "8:1", f"/pods/{pod}"]) for pod in "xy"], [0, 1]),
        ([host("a"), host("a", ["ext4", "8:1", "/data"])], [0, 0]),
    ],
)
def test_the_first_worker_to_see_a_file(hosts, expected):
    views = [disks.Disks(hosts, rank) for rank in range(len(hosts))]
    assert [view.first_to_see("/data/file") for view in views] == expected
    assert {view.first_to_see("gs://bucket/file") for view in views} == {0}


@pytest.mark.parametrize(("home", "expected"), [("/b", 1), ("/a/x/y", 1), ("/a/x", 0), ("/a", 0)])
def test_another_working_directory_is_prepared_unless_it_contains_the_leaders(home, expected):
    view = disks.Disks([host("a", home="/a/x"), host("a", home=home)], 1)
    assert (view.first_to_use(f"{home}/file", 0), view.first_to_use("/other", 0)) == (expected, 0)


@pytest.mark.parametrize("is_shared", [True, False])
def test_markers_tell_network_volumes_apart(is_shared, tmp_path):
    barrier, values = threading.Barrier(2, timeout=120), [None, None]

    def discover(rank):
        def gather(value):
            if value and "kernel" in value:
                value.update(kernel=str(rank), mounts={"/": NFS}, homes=[str(tmp_path)])
            elif value and rank == 1 and not is_shared:
                return [{home: f"{marker}-elsewhere" for home, marker in exchange(value)[0].items()}, value]
            return exchange(value)

        def exchange(value):
            values[rank] = value
            barrier.wait()
            found = list(values)
            barrier.wait()
            return found

        return disks.Disks.discover(rank, gather).first_to_see(f"{tmp_path}/file")

    with concurrent.futures.ThreadPoolExecutor(2) as pool:
        assert list(pool.map(discover, [0, 1])) == [0, 0 if is_shared else 1]
    assert os.listdir(tmp_path) == []


@pytest.mark.parametrize(("sees_marker", "expected"), [(True, 0), (False, 1)], ids=["containers", "clones"])
def test_a_marker_tells_clones_from_containers(sees_marker, expected, tmp_path, monkeypatch):
    monkeypatch.setattr(disks, "describe", lambda: host("a", home=str(tmp_path)))
    (tmp_path / "marker").touch()
    of_first = iter(
        [
            {**disks.describe(), "network": "other"},
            str(tmp_path / ("marker" if sees_marker else "gone")),
            False,
            {},
            None,
        ]
    )
    view = disks.Disks.discover(1, lambda own: [next(of_first), own])
    assert view.first_to_see(f"{tmp_path}/file") == expected
