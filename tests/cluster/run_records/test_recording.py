"""What is written down is there afterwards, and whoever writes never holds up training."""

import json
import threading
import types

import pytest
import tensorflow as tf

from tfdist_ext import events
from tfdist_ext._src.cluster.run_records.recording import files, scalars, writer
from tfdist_ext._src.cluster.run_records.recording.listener import Listener
from tfdist_ext._src.cluster.run_records.recording.windows import Windows

pytestmark = pytest.mark.quick


def steps(numbers, length):
    """Returns the event of some steps; lengths are powers of two, so that sums of them are exact."""
    numbers = list(numbers)
    return {
        "task": "worker:0",
        "first": numbers[0],
        "began": [100 + number * length for number in numbers],
        "ended": [100 + (number + 1) * length for number in numbers],
        "seconds": {"compute": [0.01] * len(numbers), "other": [0.0] * len(numbers)},
        "hidden_seconds": [0.0] * len(numbers),
        "rows": [8] * len(numbers),
    }


def test_every_step_is_in_exactly_one_record():
    records = Windows(every_seconds=5 / 64).heard("steps_timed", steps(range(100), 1 / 64))
    assert [(r["first"], r["last"]) for r in records] == [(n, n + 4) for n in range(0, 100, 5)]
    assert sum(r["rows"] for r in records) == 800
    assert sum(r["seconds"]["compute"] for r in records) == pytest.approx(1.0)


def test_a_step_longer_than_a_window_is_a_record_of_its_own():
    records = Windows(every_seconds=0.1).heard("steps_timed", steps(range(3), 1.0))
    assert [record["count"] for record in records] == [1, 1, 1]


def test_the_last_record_of_an_idle_worker_is_finished_by_the_pushes_of_others():
    windows = Windows(every_seconds=0.1)

    def push(number, task, began, ended):
        times = {"began": began, "ended": ended}
        fields = {"push_id": number, "task": task, "rows": 8, "outcome": "applied", "seconds": {}}
        windows.heard("push_computed", fields | times)
        applied = [types.SimpleNamespace(push_id=number, staleness=0)]
        return [
            one["task"]
            for one in windows.heard("step_applied", {"pushes": applied, "version": number} | times)
        ]

    assert push(0, "worker:0", 0.0, 0.01) == push(1, "worker:1", 0.0, 0.05) == []
    assert sorted(push(2, "worker:1", 0.05, 0.5)) == ["worker:0", "worker:1"]


class Slow:
    """A file system on which nothing ends until it is let go."""

    def __init__(self):
        self.goes_on, self.written, self.closed = threading.Event(), [], False

    def write(self, records):
        self.goes_on.wait(60)
        self.written += records

    def close(self):
        self.closed = True


def test_a_slow_file_system_costs_records_and_no_time():
    sink = Slow()
    background = writer.BackgroundWriter(lambda: [sink], most_waiting=50)
    for number in range(5000):
        background.put({"kind": "steps", "number": number})
    # Every call returned while the first write was still blocked.
    assert sink.written == []
    sink.goes_on.set()
    background.close()
    steps = [record for record in sink.written if record["kind"] == "steps"]
    assert sink.closed and len(steps) + background.num_dropped == 5000 and background.num_dropped > 0
    assert sink.written[-1]["kind"] == "steps" or sink.written[-1] == {
        "kind": "not_written",
        "count": background.num_dropped,
    }


def test_closing_waits_a_bounded_time(caplog):
    sink = Slow()
    background = writer.BackgroundWriter(lambda: [sink])
    background.put({"kind": "steps"})
    background.close(timeout_seconds=0.01)
    assert sink.written == [] and "could not be written" in caplog.text
    sink.goes_on.set()


def test_a_full_disk_is_said_and_the_rest_is_written(caplog):
    class Full(Slow):
        def write(self, records):
            if not self.goes_on.is_set():
                self.goes_on.set()
                raise OSError(28, "No space left on device")
            self.written += records

    sink = Full()
    background = writer.BackgroundWriter(lambda: [sink])
    background.put({"kind": "steps", "number": 0})
    sink.goes_on.wait(60)
    background.put({"kind": "steps", "number": 1})
    background.close()
    assert "No space left on device" in caplog.text and background.num_dropped == 1
    assert {"kind": "steps", "number": 1} in sink.written


def test_records_are_read_back_but_for_a_line_that_was_cut_off(tmp_path):
    lines = files.LinesFile(tmp_path, "worker:0")
    lines.write([{"kind": "steps", "number": 1}, {"kind": "steps", "number": 2}])
    follower = files.Follower(tmp_path)
    assert [record["number"] for record in follower.new()] == [1, 2]
    assert follower.new() == []
    (path,) = (tmp_path / files.FOLDER).glob("worker-0-*.jsonl")
    with path.open("a") as file:
        file.write('{"kind": "steps", "num')
        file.flush()
        assert follower.new() == []
        file.write('ber": 3}\n')
    assert [record["number"] for record in follower.new()] == [3]
    assert len(files.read_records(tmp_path)) == 3


def test_a_folder_without_records_says_how_they_are_made(tmp_path):
    with pytest.raises(FileNotFoundError, match="tfdist-ext run --report"):
        files.read_records(tmp_path)


def test_records_beyond_the_limit_are_not_read(tmp_path):
    (tmp_path / files.FOLDER).mkdir()
    for task in range(2):
        with open(tmp_path / files.FOLDER / f"worker-{task}.jsonl", "wb") as file:
            file.truncate(2**29 + 1)
    with pytest.raises(ValueError, match="exceed 1 GiB"):
        files.read_records(tmp_path)


def test_tensorboard_reads_the_scalars(tmp_path):
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

    sink = scalars.ScalarFiles(tmp_path)
    record = {
        "kind": "steps",
        "task": "worker:0",
        "last": 7,
        "began": 0.0,
        "ended": 2.0,
        "count": 4,
        "rows": 128,
    }
    sink.write([{**record, "seconds": {"compute": 1.0}}, {"kind": "worker_lost", "task": "worker:1"}])
    sink.close()
    read = EventAccumulator(str(tmp_path / "tensorboard" / "worker-0"), size_guidance={"tensors": 0}).Reload()
    values = {tag: read.Tensors(tag) for tag in read.Tags()["tensors"]}
    assert {tag: (one.step, float(tf.make_ndarray(one.tensor_proto))) for tag, (one,) in values.items()} == {
        "time/compute_ms": (7, 250.0),
        "speed/rows_per_second": (7, 64.0),
        "speed/step_ms": (7, 500.0),
    }


def test_the_listener_hands_on_what_it_hears():
    listener, seen = Listener(), []
    events.subscribe(listener)
    listener.add_receiver(seen.append)
    try:
        events.emit("steps_timed", **steps([1], 1.0))
        events.emit("worker_lost", task="worker:1", reason="killed")
        events.emit("of_no_interest", number=1)
    finally:
        events.unsubscribe(listener)
        listener.remove_receiver(seen.append)
    assert [record["kind"] for record in seen] == ["steps", "worker_lost"]
    assert json.loads(json.dumps(seen)) == seen
