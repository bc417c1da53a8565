"""While S3 fails, training continues, one job owns the directory, and the last committed checkpoint survives."""

import json
import time
import uuid

import fsspec
import pytest
import tensorflow as tf

from tests.checkpoint.stores.bucket_job import NUM_STEPS, Job
from tests.checkpoint.stores.buckets import FaultyS3, served
from tests.support.fake_time import FakeTime
from tests.support.tiers import short
from tfdist_ext._src.checkpoint.format import owner_lock
from tfdist_ext._src.checkpoint.stores import store_lock
from tfdist_ext._src.checkpoint.stores.object_store import FsspecStore
from tfdist_ext._src.checkpoint.stores.store_directory import StoreDirectory
from tfdist_ext._src.checkpoint.stores.store_lock import StoreLock
from tfdist_ext.checkpoint import TrainingCheckpointManager, TrainingState
from tfdist_ext.errors import CheckpointError

pytestmark = pytest.mark.processes
EVERYTHING = ""
OPERATIONS = [
    EVERYTHING, "list", "get lock", "get manifest", "put data", "put manifest", "delete manifest", "delete data",
]  # fmt: skip
OTHER_JOB = {"token": "x", "host": "other", "machine": "other", "pid": 1, "started": "", "task": "chief:0"}
OTHER_LOCK = json.dumps({"owner": OTHER_JOB, "beats": 0}).encode()


@pytest.fixture(scope="module")
def s3():
    application = FaultyS3()
    with served(application) as endpoint, pytest.MonkeyPatch.context() as patch:
        patch.setenv("AWS_EC2_METADATA_DISABLED", "true")
        options = {
            "endpoint_url": endpoint, "key": "test", "secret": "test",
            "config_kwargs": {"retries": {"total_max_attempts": 1}, "proxies": {}, "region_name": "us-east-1"},
        }  # fmt: skip
        patch.setitem(fsspec.config.conf, "s3", options)
        patch.setattr(store_lock, "_SETTLE_SECONDS", 0.0)
        fsspec.filesystem("s3").call_s3("create_bucket", Bucket="outages")
        yield application


@pytest.fixture
def url(s3, tmp_path, monkeypatch):
    monkeypatch.setenv("TFDIST_EXT_SPILL", str(tmp_path / "spill"))
    s3.failed.clear()
    yield f"s3://outages/{uuid.uuid4().hex}"
    s3.recover()


@pytest.fixture
def stored_steps(url, tmp_path):
    """Lists the steps that another host finds, and checks that they are intact."""

    def call():
        directory = StoreDirectory(url, spill=str(tmp_path / "elsewhere"))
        records = directory.records()
        assert not any(directory.check(record) for record in records)
        return [record.step for record in records]

    return call


def wait_until(condition):
    deadline = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.01)


def acquire(url):
    lock, clock = StoreLock(url, "worker:0"), FakeTime()
    lock.acquire(here_seconds=0, patience_seconds=0, clock=clock.monotonic, sleep=clock.sleep)
    return lock


@pytest.mark.ci_cases("-unavailable")
@pytest.mark.parametrize("fault", short(["unavailable"], ["unavailable", "denied", "response lost"]))
@pytest.mark.parametrize("operation", short([EVERYTHING, "list", "put manifest", "delete data"], OPERATIONS))
def test_fit_outlasts_the_failure_of_each_operation(s3, url, stored_steps, tmp_path, operation, fault):
    def fail():
        assert stored_steps() == [1]
        s3.fail(operation, 403 if fault == "denied" else 503, applied=fault == "response lost")

    def recover():
        s3.recover()
        assert s3.failed
        assert max(stored_steps()) in (1, 3)
        assert len(list(tmp_path.glob("spill/*/checkpoint-*"))) <= 1
        with pytest.raises(CheckpointError, match="being written by another job"):
            acquire(url)

    job = Job(url)
    job.fit({1: fail, 3: recover})
    assert job.weight == NUM_STEPS and stored_steps() == [NUM_STEPS]
    (folder,) = {name.partition("/")[0] for name in FsspecStore(url).sizes()} - {"checkpoint"}
    assert folder in FsspecStore(url).get("checkpoint").decode()


@pytest.mark.full
def test_the_first_save_postpones_its_sweep(s3, url, stored_steps):
    leftover = "checkpoint-0000000009-dead/state.index"
    FsspecStore(url).put(leftover, b"partial")
    Job(url).fit({0: lambda: s3.fail(EVERYTHING), 3: s3.recover})
    assert stored_steps() == [NUM_STEPS] and FsspecStore(url).get(leftover) is None


@pytest.mark.full
def test_an_outage_until_the_end_is_reported_after_training(s3, url, stored_steps):
    job = Job(url)
    with pytest.raises(CheckpointError, match=r"Steps \[5\] could not be stored.*Complete copies"):
        job.fit({1: lambda: s3.fail(EVERYTHING)})
    s3.recover()
    assert job.weight == NUM_STEPS and stored_steps() == [1]
    job.manager.wait()
    assert stored_steps() == [1, NUM_STEPS]


@pytest.mark.full
def test_a_job_that_lost_its_lock_neither_commits_nor_deletes(s3, url, stored_steps):
    def take_over():
        s3.recover()
        FsspecStore(url).put(".owner", OTHER_LOCK)

    job = Job(url)
    with pytest.raises(CheckpointError, match="taken over by another job: chief:0"):
        job.fit({1: lambda: s3.fail(EVERYTHING), 2: take_over})
    owner_lock.give_back(url, id(job.manager))
    assert stored_steps() == [1] and FsspecStore(url).get(".owner") == OTHER_LOCK


@pytest.mark.full
def test_only_the_first_acquisition_of_the_lock_needs_the_store(s3, url, stored_steps):
    state = TrainingState(counter=tf.Variable(0), allow_missing=["input"])
    manager = TrainingCheckpointManager(state, url)
    s3.fail(EVERYTHING)
    with pytest.raises(CheckpointError, match="Cannot write to s3://"):
        manager.save(1)
    s3.recover()
    manager.save(1)
    manager.wait()
    s3.fail(EVERYTHING)
    manager.save(2, wait=True)
    s3.recover()
    other = acquire(url)
    with pytest.MonkeyPatch.context() as patch:
        patch.setitem(StoreLock.acquire.__kwdefaults__, "here_seconds", 0)
        with pytest.raises(CheckpointError, match="being written by another job"):
            manager.wait()
    other.release()
    assert stored_steps() == [1]
    manager.wait()
    assert stored_steps() == [1, 2]


@pytest.mark.full
@pytest.mark.parametrize("operation", ["list", "get manifest", "get data"])
def test_a_failed_restore_does_not_train_from_the_beginning(s3, url, operation):
    Job(url).fit({})
    job = Job(url)
    s3.fail(operation)
    with pytest.raises(CheckpointError, match="s3://outages.*OSError"):
        job.fit({})
    s3.recover()
    job.manager.wait()
    assert job.weight == 0


@pytest.mark.parametrize("operation", ["get lock", "put lock"])
def test_the_heartbeat_outlasts_an_outage(s3, url, operation):
    lock, store = StoreLock(url, "worker:0", beat_seconds=0.02), FsspecStore(url)
    lock.acquire()
    s3.fail(operation)
    wait_until(lambda: len(s3.failed) >= 3)
    s3.recover()
    before = store.get(".owner")
    wait_until(lambda: store.get(".owner") != before)
    lock.release()
    assert store.get(".owner") is None


@pytest.mark.parametrize(
    ("status", "applied"), [(412, True), (503, True), (501, False)], ids=["retried", "lost", "unsupported"]
)
def test_a_conditional_put_that_fails_still_takes_the_lock(s3, url, status, applied):
    s3.fail("create lock", status, applied=applied)
    lock = acquire(url)
    assert s3.failed
    with pytest.raises(CheckpointError, match="being written by another job"):
        acquire(url)
    lock.release()


def test_a_takeover_names_the_missing_permission(s3, url):
    FsspecStore(url).put(".owner", OTHER_LOCK)
    s3.fail("delete", 403)
    with pytest.raises(CheckpointError, match="stale lock.*PermissionError.*s3:DeleteObject"):
        acquire(url)
    assert s3.failed == ["delete lock"]


def test_a_process_reuses_the_lock_that_it_could_not_release(s3, url):
    s3.fail("delete lock")
    acquire(url).release()
    acquire(url).release()
    assert s3.failed == ["delete lock"] * 2
