"""Hosts with their own disks keep a second copy. Each host is a thread with its own directory and host name."""

import concurrent.futures
import errno
import itertools
import json
import os
import random
import shutil
import threading

import numpy as np
import pytest
import tensorflow as tf

from tfdist_ext import errors
from tfdist_ext._src.base.contracts import ServingTasks
from tfdist_ext._src.checkpoint.copies import disk, hosts, plan, second_copy
from tfdist_ext._src.checkpoint.copies.plan import Disk, Held
from tfdist_ext._src.checkpoint.format import file_system, layout, plain_data
from tfdist_ext._src.checkpoint.format.bundle import read_tensors
from tfdist_ext._src.checkpoint.format.directory import CheckpointDirectory
from tfdist_ext._src.checkpoint.format.manifest import Manifest
from tfdist_ext._src.checkpoint.tensors import shares, snapshot
from tfdist_ext._src.checkpoint.workers.participants import Alone
from tfdist_ext.cluster import resolve

pytestmark = pytest.mark.quick


class Worker:
    reads_together = False

    def __init__(self, index, board, barrier):
        self.index, self._board, self._barrier, self.num_sent = index, board, barrier, 0
        self.task_names = tuple(f"worker:{one}" for one in range(len(board)))

    def gather(self, value, name, *, stream):
        self._board[self.index] = plain_data.dumps([name, value])
        self._barrier.wait()
        names, values = zip(*map(plain_data.loads, self._board), strict=True)
        self._barrier.wait()
        assert set(names) == {name}
        return list(values)

    def send(self, payload, source, targets, *, stream):
        self.num_sent += len(payload)
        return self.gather(payload, "file", stream=stream)[source]


class Job:
    """A job on the hosts with the given one-letter names; the first is the chief."""

    def __init__(self, root, names):
        board, barrier = [None] * len(names), threading.Barrier(len(names), timeout=120)
        self.hosts, self.roots = names, [str(root / host) for host in names]
        self.workers = [Worker(index, board, barrier) for index in range(len(names))]
        self.copies = list(map(second_copy.SecondCopy, self.workers, self.roots))
        self.on_all(lambda index: self.copies[index].start())

    def on_all(self, action):
        def run(index):
            threading.current_thread().name = self.hosts[index]
            action(index)

        with concurrent.futures.ThreadPoolExecutor(len(self.hosts)) as pool:
            futures = [pool.submit(run, index) for index in range(len(self.hosts))]
        assert len({str(future.exception()) for future in futures}) == 1
        futures[0].result()

    def save(self, step, folder="", replica=None, keep=2, date=0.0):
        directory = CheckpointDirectory(os.path.join(self.roots[0], folder))
        with directory.begin(step) as draft:
            files = tuple(draft.seal(variables(step).write(draft.path("state"))))
            cluster = {disk.SEQUENCE: disk.next_sequence(directory.records())}
            manifest = Manifest(
                step=step, attempt=draft.attempt, files=files, cluster=cluster, created_unix_seconds=date
            )
            name = draft.commit(manifest).name
        directory.retain(lambda records: [record.step for record in records][-keep:])

        def follow(index):
            if replica is not None and self.copies[index].is_kept_here:
                self.copies[index].write_replica(
                    os.path.join(self.roots[index], folder), name, variables(replica)
                )
            self.copies[index].update()

        self.on_all(follow)


class ServedJob(Job):
    """A chief whose other hosts serve. Each has its own working directory; those in `down` do not respond."""

    def __init__(self, root, names, monkeypatch):
        def request(address, token, inputs, *_):
            folder, *rest = json.loads(inputs[0])
            thread, host = threading.current_thread(), address[0]
            before, thread.name = thread.name, host
            if rest[0] == "place":
                rest[1] = [f"/elsewhere/{os.path.basename(rest[1][0])}"]
            answer = hosts._answer(json.dumps([str(root / host / folder), *rest]), inputs[1])
            thread.name = before
            return answer

        self.hosts, self.roots, self.down = names[0], [str(root / names[0] / "run")], ""
        monkeypatch.setattr(hosts.control, "request", request)
        monkeypatch.setattr(hosts.reachability, "answers", lambda address: address[0] not in self.down)
        monkeypatch.setattr(hosts.operating_system, "is_on_local_disk", lambda path: True)
        monkeypatch.setattr(hosts, "_CHUNK_BYTES", 3000)
        serving = ServingTasks([f"{name}:1" for name in names[1:]], str(root / names[0]))
        self.copies = [second_copy.SecondCopy(Alone(), self.roots[0], serving)]
        self.on_all(lambda index: self.copies[0].start())


def variables(value):
    return snapshot.Snapshot.of_arrays({name: np.full(1000, value, "float32") for name in "ab"})


def held(root, folder=""):
    """Returns the value in each checkpoint, all of which must be intact."""
    directory = CheckpointDirectory(root / folder)
    assert [directory.check(record, deep=True) for record in directory.records()] == [None] * len(
        directory.records()
    )
    return [read_tensors(f"{record.path}/state")["a"][0] for record in directory.records()]


@pytest.fixture(autouse=True)
def host_names(monkeypatch):
    monkeypatch.setattr(second_copy.socket, "gethostname", lambda: threading.current_thread().name)


def test_a_new_chief_gets_all_models_with_the_seed(tmp_path, caplog):
    job = Job(tmp_path, "abc")
    (tmp_path / "a/seed.json").write_text("seed")
    job.save(5, "model-1")
    (tmp_path / "a/model-2").mkdir()
    (tmp_path / "a/model-2/model.json").write_text("identity")
    for step in (1, 2, 3):
        job.save(step, "model-2")
    assert not caplog.text and os.listdir(tmp_path / "c") == [".run"]
    for replaced in "bab":
        shutil.rmtree(tmp_path / replaced)
        Job(tmp_path, "abc")
    for host in "ab":
        assert held(tmp_path / host, "model-1") == [5] and held(tmp_path / host, "model-2") == [2, 3]
        assert (tmp_path / host / "seed.json").read_text() == "seed"
        assert (tmp_path / host / "model-2/model.json").read_text() == "identity"
    assert caplog.text.count(f"from b:{tmp_path}/b, because a has no intact copy") == 1


@pytest.mark.parametrize("replica", [7, 8])
def test_only_variables_that_differ_on_the_keeper_are_sent(tmp_path, monkeypatch, replica):
    monkeypatch.setattr(
        shares, "deal", lambda entries, *_: [entries] if is_main() else [[one] for one in entries]
    )
    job = Job(tmp_path, "ab")
    job.save(7, replica=replica)
    assert held(tmp_path / "b") == [7] and (job.workers[0].num_sent > 0) == (replica != 7)
    assert not [name for name in os.listdir(tmp_path / "b") if name.startswith((".draft", ".owner"))]


def is_main():
    return threading.current_thread() is threading.main_thread()


def test_another_run_is_neither_read_nor_changed(tmp_path, caplog):
    Job(tmp_path, "ab").save(1)
    Job(tmp_path, "cd").save(9)
    Job(tmp_path, "ad").save(2)
    assert held(tmp_path / "a") == [1, 2] and held(tmp_path / "d") == [9]
    assert "d has another run" in caplog.text and caplog.text.count("Only the disk of a") == 1
    with pytest.raises(errors.CheckpointError, match="different runs"):
        Job(tmp_path, "ebd")


def test_checkpoints_of_an_earlier_release_are_found_and_copied(tmp_path):
    Job(tmp_path, "a").save(1)
    for names, step in (("ba", 2), ("ac", 3)):
        Job(tmp_path, names).save(step)
    assert held(tmp_path / "b") == [1, 2] and held(tmp_path / "a") == held(tmp_path / "c") == [2, 3]


def test_damage_is_repaired_and_what_was_set_aside_stays_away(tmp_path):
    job = Job(tmp_path, "ab")
    for step in (1, 2):
        job.save(step)
    chief = CheckpointDirectory(tmp_path / "a")
    os.truncate(f"{chief.records()[0].path}/state.index", 3)
    chief.set_aside(chief.records()[1])
    Job(tmp_path, "ab")
    assert held(tmp_path / "a") == held(tmp_path / "b") == [1]


def flip(path):
    content = bytearray(path.read_bytes())
    content[len(content) // 2] ^= 0x80
    path.write_bytes(content)


DAMAGE = [flip, os.unlink, lambda path: os.truncate(path, path.stat().st_size // 2)]


def damage_and_restart(root, faults):
    """Returns the newest step that the chief can restore, or None after an error."""
    for path, action in faults:
        if (root / path).is_dir():
            shutil.rmtree(root / path)
        elif (root / path).exists():
            action(root / path)
    try:
        Job(root, "abc")
    except errors.CheckpointCorruptError as error:
        assert "To start a new run" in str(error)
        return None
    chief = CheckpointDirectory(root / "a")
    assert chief.records(), f"Starts over after {faults}."
    return next((one.step for one in chief.newest_first() if chief.check(one, deep=True) is None), None)


@pytest.mark.parametrize("share", [0.05, pytest.param(1.0, marks=pytest.mark.full)])
def test_no_damage_of_one_or_two_files_or_disks_starts_over(tmp_path, share):
    rng, saved, root = random.Random(0), tmp_path / "saved", tmp_path / "run"
    Job(saved, "abc").save(1)
    paths = [str(path.relative_to(saved)) for path in sorted(saved.rglob("*"))]
    for case in [*itertools.combinations(paths, 1), *itertools.combinations(paths, 2)]:
        if rng.random() < share or case == ("a", "b"):
            shutil.rmtree(root, ignore_errors=True)
            step = damage_and_restart(
                shutil.copytree(saved, root), [(one, rng.choice(DAMAGE)) for one in case]
            )
            hit = {one[0] for one in case if one in "ab" or "checkpoint-" in one}
            if case[-1] == "b/.run" and (saved / case[0]).parent.name == "a" and (saved / case[0]).is_dir():
                hit.add("b")  # Nothing connects its checkpoints to the chief's run.
            assert step == (None if hit == {"a", "b"} else 1), case
            if step:
                assert held(root / "a") == held(root / "b") == [1], case


def test_a_chief_whose_clock_was_ahead_gets_the_later_steps(tmp_path):
    Job(tmp_path, "ab").save(1, date=5000.0)
    Job(tmp_path, "a").save(2, date=5300.0)  # It is lost before this one is copied.
    job = Job(tmp_path, "bc")
    for step in (2, 3, 4):
        job.save(step, date=2000.0 + step)
    for names in ("abc", "bca"):
        Job(tmp_path, names)
        assert CheckpointDirectory(tmp_path / names[0]).newest_first()[0].step == 4


def test_a_name_that_is_remembered_as_missing_is_asked_for_again(tmp_path, monkeypatch):
    shared, asked = tmp_path / "run", []
    (shared / "model-1").mkdir(parents=True)
    (shared / "model-1/probe").touch()
    stat, mkdir = os.stat, os.mkdir

    def remembering(path, **options):
        if str(path).startswith(str(shared)) and shared not in asked:
            raise FileNotFoundError(errno.ENOENT, "cached")
        return stat(path, **options)

    with monkeypatch.context() as patch:
        patch.setattr(os, "stat", remembering)
        patch.setattr(os, "mkdir", lambda path, mode: (asked.append(path), mkdir(path, mode)))
        assert file_system.is_visible(f"{shared}/model-1/probe")
        assert not file_system.is_visible(f"{tmp_path}/other/model-1/probe")
    assert os.listdir(tmp_path) == ["run"]


def test_a_full_disk_of_the_keeper_is_a_warning_and_of_a_new_chief_an_error(tmp_path, monkeypatch, caplog):
    def seal(draft, names):
        raise OSError(errno.ENOSPC, "No space left on device")

    job = Job(tmp_path, "ab")
    job.save(1)
    original = disk.Draft.seal
    with monkeypatch.context() as patch:
        patch.setattr(disk.Draft, "seal", lambda *given: (original if is_main() else seal)(*given))
        for step in (2, 3):
            job.save(step, replica=step, keep=1)
        assert held(tmp_path / "b") == [1] and caplog.text.count("the disk is full") == 1
        with pytest.raises(errors.CheckpointError, match="make a the chief"):
            Job(tmp_path, "ca")
    job.save(4, keep=1)
    assert held(tmp_path / "b") == [4]


def test_the_chief_of_parameter_servers_keeps_a_copy_on_a_serving_host(tmp_path, monkeypatch, caplog):
    job = ServedJob(tmp_path, "abc", monkeypatch)
    for step in (1, 2, 3):
        job.save(step, "model-1")
    assert not caplog.text and os.listdir(tmp_path / "c/run") == [".run"]
    job = ServedJob(tmp_path, "cab", monkeypatch)
    assert all(held(tmp_path / host / "run", "model-1") == [2, 3] for host in "abc")
    job.down = "a"
    for step in (4, 5):
        job.save(step, "model-1")
    assert caplog.text.count("The task at a:1 does not respond") == 1
    job.down = ""
    job.save(6, "model-1")
    assert held(tmp_path / "a/run", "model-1") == [5, 6]


def test_each_other_host_is_asked_once_and_servers_come_first():
    jobs = {"chief": ["a:1"], "worker": ["a:2", "b:1", "c:1"], "ps": ["c:2"], "evaluator": ["d:1"]}
    cluster = resolve(
        tf.distribute.cluster_resolver.SimpleClusterResolver(
            tf.train.ClusterSpec(jobs), task_type="chief", task_id=0
        )
    )
    assert hosts.serving_tasks(cluster).addresses == ["c:2", "b:1"]


def test_one_host_keeps_no_copy(tmp_path, monkeypatch, caplog):
    monkeypatch.setattr(second_copy.socket, "gethostname", lambda: "same")
    Job(tmp_path, "ab").save(1)
    assert not (tmp_path / "b").exists() and not caplog.text


def test_a_path_from_another_host_stays_in_the_directory(tmp_path):
    with pytest.raises(errors.CheckpointError, match="not the path"):
        disk.RunDisk(str(tmp_path / "a"), "worker:0").delete(
            "../" + layout.folder_name(layout.COMMITTED, 1, "a")
        )


def simulate(seed):
    """Kills a job at any point of its exchanges, and replaces one host whenever two have its progress."""
    rng, disks, date, safe = random.Random(seed), {host: {} for host in "abc"}, 0, 0

    def described(host):
        return Disk("run", list(disks[host].values()))

    def copy(source, target, path):
        if rng.random() < 0.1:
            raise InterruptedError
        assert set(disks[source][path].bases) <= disks[target].keys()
        disks[target][path] = disks[source][path]

    def update(chief, keeper):
        found = plan.plan_update(described(chief), disks[keeper])
        for path in found.sent:
            copy(chief, keeper, path)
        for path in found.deleted:
            del disks[keeper][path]
        assert disks[keeper] == disks[chief]
        return max((one.date for one in disks[chief].values()), default=0)

    for _ in range(8):
        hosts = rng.sample(sorted(disks), 3)
        chief, newest = (
            hosts[0],
            max((one.date for found in disks.values() for one in found.values()), default=0),
        )
        start = plan.plan_start(described(chief), {worker: described(hosts[worker]) for worker in (1, 2)})
        try:
            for worker, path in start.fetched:
                copy(hosts[worker], chief, path)
            own = disks[chief]
            assert max((one.date for one in own.values()), default=0) == newest >= safe
            # Each model saves four times. Its last checkpoint builds on the one before, and both are kept.
            assert all(f"model-{end // 4}/{end}" in own for end in range(3, newest, 4))
            safe = update(chief, hosts[start.keeper])
            for date in range(newest + 1, newest + rng.randrange(5)):
                folder = f"model-{date // 4}"
                own[f"{folder}/{date}"] = Held(
                    f"{folder}/{date}", date, bases=[f"{folder}/{date - 1}"] * (date % 4 == 3)
                )
                own.pop(f"{folder}/{date - 2}", None)
                safe = update(chief, hosts[start.keeper])
        except InterruptedError:
            pass
        complete = [
            host for host in hosts if max((one.date for one in disks[host].values()), default=0) >= safe
        ]
        if len(complete) > 1:
            disks[rng.choice(hosts)].clear()
    return safe


def test_hosts_in_any_order_lose_no_copied_step():
    assert sum(simulate(seed) > 4 for seed in range(2000)) > 1000
