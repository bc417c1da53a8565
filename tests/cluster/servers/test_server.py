"""Servers keep the memory of dropped tensors, unless the user's environment says otherwise."""

import contextlib
import ctypes
import os

import pytest
import tensorflow as tf

from tfdist_ext._src.cluster import environment
from tfdist_ext._src.cluster.host import cpus
from tfdist_ext._src.cluster.servers import server
from tfdist_ext._src.tools.launch.jobs.local_job import LocalJob
from tfdist_ext._src.tools.launch.jobs.plan import JobShape

pytestmark = pytest.mark.quick


class LibC:
    """Stands for the C library of the process; notes what it is told."""

    def __init__(self):
        self.told = {}

    def mallopt(self, option, value):
        """As glibc's."""
        self.told[option] = value


@pytest.fixture
def libc(monkeypatch):
    for name in ("GLIBC_TUNABLES", "MALLOC_TRIM_THRESHOLD_", "MALLOC_MMAP_THRESHOLD_"):
        monkeypatch.delenv(name, raising=False)
    library = LibC()
    monkeypatch.setattr(ctypes, "CDLL", lambda name: library)
    return library


def test_freed_memory_is_kept(libc):
    server.keep_freed_memory()
    # M_TRIM_THRESHOLD is -1 and M_MMAP_THRESHOLD -3 in glibc's malloc.h; more than 32 MiB it refuses for the latter.
    assert libc.told == {-1: 256 * 2**20, -3: 32 * 2**20}


def test_what_users_say_about_memory_counts(libc, monkeypatch):
    monkeypatch.setenv("MALLOC_TRIM_THRESHOLD_", "131072")
    server.keep_freed_memory()
    assert libc.told == {}


@pytest.mark.parametrize(
    ("limit", "expected"), [(32 << 20, 32 << 20), (1 << 40, 1 << 30)], ids=["2.34", "2.35"]
)
def test_a_threshold_that_glibc_rejects_becomes_the_largest_valid_one(libc, monkeypatch, limit, expected):
    def mallopt(option, value):
        if value <= limit:
            libc.told[option] = value
        return int(value <= limit)

    libc.mallopt = mallopt
    monkeypatch.setenv("MALLOC_MMAP_THRESHOLD_", str(1 << 30))
    server.keep_freed_memory()
    assert libc.told == {-3: expected}


def test_servers_and_local_jobs_stay_within_the_cgroup_quota(monkeypatch, tmp_path):
    for name, text in {"proc/self/cgroup": "0::/", "sys/fs/cgroup/cpu.max": "600000 100000"}.items():
        (tmp_path / name).parent.mkdir(parents=True)
        (tmp_path / name).write_text(text)
    monkeypatch.setattr(cpus, "ROOT", tmp_path)
    monkeypatch.setattr(os, "sched_getaffinity", lambda pid: set(range(64)))
    assert server._num_threads(0, "UNSET") == 6
    environments = LocalJob({}, "secret").plan(JobShape(num_workers=2), 0)
    assert [variables[cpus.INTRA_OP] for variables in environments.values()] == ["3", "3"]


def test_a_c_library_without_such_options_is_left_alone(monkeypatch):
    monkeypatch.setattr(ctypes, "CDLL", lambda name: object())
    server.keep_freed_memory()


def test_as_many_threads_as_asked_for_and_at_least_two(monkeypatch):
    """With one, a server that waits for another task could not answer anybody."""
    monkeypatch.setenv("TF_NUM_INTEROP_THREADS", "7")
    assert server._num_threads(0, "TF_NUM_INTEROP_THREADS") == 7
    assert server._num_threads(5, "TF_NUM_INTEROP_THREADS") == 5
    assert server._num_threads(1, "TF_NUM_INTEROP_THREADS") == 2
    monkeypatch.setenv("TF_NUM_INTEROP_THREADS", "many")
    monkeypatch.setattr(cpus, "quotas", lambda: ())
    monkeypatch.setattr(os, "cpu_count", lambda: 128)
    monkeypatch.setattr(os, "sched_getaffinity", lambda pid: {4, 5, 6, 7})
    assert server._num_threads(0, "TF_NUM_INTEROP_THREADS") == 4


@pytest.mark.parametrize(("text", "number"), [("", None), ("0", 0), (" 4096 ", 4096)])
def test_how_full_a_ps_gets_before_the_next_one_is_used(text, number):
    assert environment.full_ps_bytes({environment.FULL_PS: text}) == number
    assert environment.full_ps_bytes({}) is None


def test_bytes_that_are_no_number_are_refused_with_the_name_of_the_variable():
    with pytest.raises(
        ValueError, match="TFDIST_EXT_FULL_PS_BYTES must be a whole number of bytes; received '4MB'"
    ):
        environment.full_ps_bytes({environment.FULL_PS: "4MB"})


def test_a_worker_on_one_core_has_a_thread_beside_its_two_calls(monkeypatch):
    monkeypatch.setattr(server, "_num_threads", lambda configured, variable: 2)
    monkeypatch.setattr(server.listeners, "starting", lambda *addresses: contextlib.nullcontext())
    monkeypatch.setattr(tf.distribute, "Server", lambda *arguments, config, **options: config)
    config = server.start_server(tf.train.ClusterSpec({"worker": ["127.0.0.1:1"]}), "worker", 0, "grpc")
    assert (config.inter_op_parallelism_threads, config.intra_op_parallelism_threads) == (3, 2)
