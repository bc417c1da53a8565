"""Checkpoints in a store of objects: there or not there whenever the writer dies, on its own machine and elsewhere."""

import itertools
import json
import os

import pytest

from tests.checkpoint import disks
from tests.checkpoint.disks import AGAIN, TEN, THIRTY, TWENTY, Crash, save
from tests.checkpoint.stored import URL, MemoryStore, crashing_at, opened
from tests.support.fake_time import FakeTime
from tfdist_ext import events
from tfdist_ext._src.base import operating_system
from tfdist_ext._src.checkpoint.stores.object_store import FsspecStore
from tfdist_ext._src.checkpoint.stores.opening import open_directory
from tfdist_ext._src.checkpoint.stores.store_lock import StoreLock
from tfdist_ext.errors import CheckpointError

pytestmark = pytest.mark.quick


def contents(directory):
    """What a new process finds: (step, content of `state`), the newest first; all must be whole."""
    found = []
    for record in directory.newest_first():
        assert directory.look(record) is None
        assert directory.check(record) is None, directory.check(record)
        with open(os.path.join(record.path, "state"), "rb") as file:
            found.append((record.step, file.read()))
    return found


def nothing(directory):
    pass


def one(directory):
    save(directory, 10, "a", b"ten")


def two(directory):
    one(directory)
    save(directory, 20, "b", b"twenty")


def set_newest_aside(directory):
    directory.set_aside(directory.newest_first()[0])


# What is there before, what is done, and the states in which a crash may leave the store, that of before first.
SCENARIOS = {
    "first_save": (nothing, disks.first_save, [[], [TEN]]),
    "next_save": (one, disks.next_save, [[TEN], [TWENTY, TEN]]),
    "save_again": (one, disks.save_again, [[TEN], [AGAIN, TEN], [AGAIN]]),
    "delete_oldest": (two, disks.delete_oldest, [[TWENTY, TEN], [TWENTY]]),
    "save_and_delete": (
        two, disks.save_and_delete, [[TWENTY, TEN], [THIRTY, TWENTY, TEN], [THIRTY, TWENTY]],
    ),
    "set_aside": (two, set_newest_aside, [[TWENTY, TEN], [TEN]]),
}  # fmt: skip


@pytest.mark.parametrize("name", SCENARIOS)
def test_a_crash_at_any_request_leaves_what_was_or_what_is_new(name, tmp_path):
    prepare, act, states = SCENARIOS[name]
    seen = set()
    for number in itertools.count():
        objects, here, elsewhere = {}, tmp_path / f"here{number}", tmp_path / f"elsewhere{number}"
        prepare(opened(objects, here))
        try:
            act(opened(objects, here, crashing_at(number)))
            crashed = False
        except Crash:
            crashed = True
        found = contents(opened(dict(objects), elsewhere))
        assert found in states
        seen.add(states.index(found))
        # The machine on which it died knows more: what was saved there counts, and is stored next time.
        survivor = opened(objects, here)
        newest = contents(survivor)[:1]
        assert newest in ([states[0][0]] if states[0] else [], states[-1][:1])
        survivor.sweep(older_than_seconds=-1.0)
        survivor.finish()
        assert contents(opened(objects, elsewhere / "later"))[:1] == newest
        whole = {text.partition("/")[0] for text in objects if text.endswith(".json")}
        assert {text.partition("/")[0] for text in objects} == whole, "leftovers"
        if not crashed:
            break
    assert found == states[-1] and {0, len(states) - 1} <= seen


def test_a_store_that_does_not_answer_costs_no_checkpoint(tmp_path):
    objects, is_down, told = {}, True, []

    def before(number, name):
        if is_down:
            raise ConnectionError("no route to the store")

    directory = opened(objects, tmp_path, before)
    listener = events.subscribe(lambda name, fields: told.append(name))
    try:
        save(directory, 10, "a", b"ten")
        save(directory, 20, "b", b"twenty")
    finally:
        events.unsubscribe(listener)
    assert objects == {} and told.count("checkpoint_not_stored") == 2
    assert contents(directory) == [TWENTY, TEN]
    with pytest.raises(CheckpointError, match=r"Steps \[10, 20\] could not be stored.*no route to the store"):
        directory.finish()
    is_down = False
    save(directory, 30, "c", b"thirty")
    assert contents(opened(objects, tmp_path / "elsewhere")) == [THIRTY, TWENTY, TEN]
    # Nothing is kept twice.
    assert [name for name in os.listdir(tmp_path) if name.startswith("checkpoint-")] == []


def test_what_somebody_deleted_in_the_store_does_not_come_back(tmp_path):
    objects = {}
    one(opened(objects, tmp_path))
    objects.clear()
    assert opened(objects, tmp_path).records() == []


def test_damage_in_the_store_is_found(tmp_path):
    objects = {}
    two(opened(objects, tmp_path / "here"))
    folder = "checkpoint-0000000020-b"
    objects[f"{folder}/state"] = b"twenTy"
    directory = opened(objects, tmp_path / "elsewhere")
    newest, older = directory.newest_first()
    assert directory.look(newest) is None, "the size is right"
    assert directory.check(newest) == "state is damaged: its checksum does not match the saved one."
    assert directory.check(older) is None
    del objects[f"{folder}/state"]
    directory = opened(objects, tmp_path / "third")
    newest, _ = directory.newest_first()
    assert directory.look(newest) == "state is missing." == directory.check(newest)
    # Damaged, and not deleted meanwhile: somebody must hear of it.
    assert directory.has(newest) and not os.path.exists(newest.path)
    objects[f"{folder}/manifest.json"] = b"{"
    newest, _ = opened(objects, tmp_path / "fourth").newest_first()
    assert newest.manifest is None and "manifest.json" in newest.problem


def test_a_store_that_cannot_be_read_is_no_store_without_checkpoints(tmp_path, monkeypatch):
    objects = {}
    one(opened(objects, tmp_path / "here"))

    def fail(*arguments):
        raise ConnectionError("no route to the store")

    directory = opened(objects, tmp_path / "elsewhere")
    (record,) = directory.records()
    monkeypatch.setattr(MemoryStore, "get_file", fail)
    with pytest.raises(CheckpointError, match="cannot be read: ConnectionError: no route to the store"):
        directory.check(record)
    monkeypatch.setattr(MemoryStore, "sizes", fail)
    with pytest.raises(CheckpointError, match="cannot be read: ConnectionError: no route to the store"):
        directory.records()


def test_one_job_at_a_time_writes(tmp_path):
    objects = {}

    def lock(task):
        return StoreLock(URL, task, store=MemoryStore(objects), beat_seconds=0.05)

    first = lock("worker:0")
    first.acquire()
    with pytest.raises(CheckpointError, match="being written by another job: worker:0, process"):
        lock("worker:0").acquire(here_seconds=0.1)
    first.release()
    second = lock("worker:0")
    second.acquire(here_seconds=0.1)
    # Another machine, of which nobody can see whether its process lives: its touches tell.
    text = json.loads(objects[".owner"])
    second.release()
    text["owner"] |= {"machine": "elsewhere", "host": "elsewhere", "token": "x"}
    objects[".owner"] = json.dumps(text).encode()
    clock = FakeTime()
    third = lock("worker:0")
    third.acquire(clock=clock.monotonic, sleep=clock.sleep)
    assert clock.monotonic() >= 4 * 0.05  # Four touches.
    third.release()
    assert objects == {}


def test_a_lock_that_a_machine_of_the_same_name_renews_is_held(monkeypatch):
    objects, clock = {}, FakeTime()
    first = StoreLock(URL, "worker:0", store=MemoryStore(objects), beat_seconds=1000)
    first.acquire()
    monkeypatch.setattr(operating_system, "boot_id", lambda: "another-boot")
    second = StoreLock(URL, "worker:0", store=MemoryStore(objects), beat_seconds=1000)
    with pytest.raises(CheckpointError, match="being written by another job"):
        second.acquire(clock=clock.monotonic, sleep=lambda seconds: (clock.sleep(seconds), first._renew()))
    first.confirm()
    first.release()


def test_a_writer_leaves_what_another_reader_of_its_process_has_fetched(tmp_path):
    objects = {}
    one(opened(objects, tmp_path / "elsewhere"))
    reader, writer = opened(objects, tmp_path / "here"), opened(objects, tmp_path / "here")
    (record,) = reader.records()
    assert reader.check(record) is None
    disks.next_save(writer)
    assert os.path.isdir(record.path)


def test_a_reader_keeps_only_downloads_that_the_store_still_has_and_none_at_its_end(tmp_path):
    objects, spill = {}, tmp_path / "reader"
    writer, reader = opened(objects, tmp_path / "writer"), opened(objects, spill)
    for step in range(1, 6):
        save(writer, step, "a", b"weights")
        writer.retain(lambda records: [record.step for record in records[-2:]])
        assert reader.check(reader.newest_first()[0]) is None
    assert {path.name for path in spill.glob("*/*")} == {record.name for record in writer.records()}
    assert len(writer.records()) == 2
    del reader
    assert not list(spill.iterdir())


def test_a_file_url_is_a_folder(tmp_path):
    assert open_directory(f"file://{tmp_path}/run").path == str(tmp_path / "run")


def test_a_file_system_behind_a_url_gets_its_folders_and_a_missing_bucket_is_not_made(tmp_path, monkeypatch):
    store = FsspecStore(f"file://{tmp_path}/a/run")
    store.put("checkpoint/one", b"1", is_new=True)
    (tmp_path / "two").write_bytes(b"22")
    store.put_file("other/two", str(tmp_path / "two"))
    assert store.sizes() == {"checkpoint/one": 1, "other/two": 2}
    # A relative path is what a store of buckets has.
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(store, "_root", "no-such-bucket/run")
    with pytest.raises(FileNotFoundError):
        store.put("one", b"1")
    assert not (tmp_path / "no-such-bucket").exists()


def test_an_unreadable_file_system_is_not_empty(tmp_path, monkeypatch):
    def fail(*arguments, **keywords):
        raise ConnectionError("no route to the store")

    monkeypatch.setattr("fsspec.implementations.local.LocalFileSystem.ls", fail)
    with pytest.raises(ConnectionError):
        FsspecStore(f"file://{tmp_path}").sizes()


def test_a_deleted_lock_is_recreated_unless_it_had_expired(monkeypatch):
    objects, clock = {}, FakeTime()
    monkeypatch.setattr("tfdist_ext._src.checkpoint.stores.store_lock.time", clock)
    lock = StoreLock(URL, "worker:0", store=MemoryStore(objects), beat_seconds=1000)
    lock.acquire()
    objects.clear()
    lock.confirm()
    del objects[".owner"]
    clock.sleep(4001)
    with pytest.raises(CheckpointError, match="taken over by another job"):
        lock.confirm()
    lock.release()
    assert objects == {}
