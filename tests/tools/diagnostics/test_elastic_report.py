"""The report of a run whose workers leave and join."""

import json

import pytest

from tests.tools.diagnostics import recorded
from tfdist_ext import events
from tfdist_ext._src.cluster.run_records.analysis.run import Run
from tfdist_ext._src.cluster.run_records.recording.files import LinesFile
from tfdist_ext._src.cluster.run_records.recording.listener import LISTENER
from tfdist_ext._src.cluster.run_records.recording.windows import Windows
from tfdist_ext._src.tools.diagnostics.report import membership
from tfdist_ext._src.tools.diagnostics.report.summary import summary_of
from tfdist_ext._src.tools.launch.commands import report

pytestmark = pytest.mark.quick
A, B = "worker:0", "worker:1"


def time_of(step):
    """Step n lasts from 1000 + (n - 1) / 32 to 1000 + n / 32, so a record holds three steps."""
    return 1000 + step / 32


def process(task, first, last):
    """The records of a process that ran some steps of three epochs of 40 steps with 8 examples each."""
    numbers = range(first, last + 1)
    fields = {
        "task": task, "first": first, "rows": [8] * len(numbers), "hidden_seconds": [0.0] * len(numbers),
        "began": [time_of(n - 1) for n in numbers], "ended": [time_of(n) for n in numbers],
        "seconds": {phase: [1 / 160] * len(numbers) for phase in recorded.STEP},
    }  # fmt: skip
    epochs = [
        {"kind": "epoch_ended", "at": time_of(n), "by": task, "epoch": n // 40 - 1, "logs": {"loss": 1.0}}
        for n in numbers
        if n % 40 == 0
    ]
    about = {
        "kind": "process",
        "task": task,
        "host": "h",
        "process": first,
        "program": "train.py",
        "restarts": 0,
    }
    return [about, *Windows().heard("steps_timed", fields), *epochs]


def change(generation, step, members, lost=(), joined=()):
    fields = {"generation": generation, "members": members, "leader": members[0], "step": step, "spares": []}
    return [
        {"kind": "membership_changed", "at": time_of(step), "task": task, "lost": lost, "joined": joined}
        | {"seconds": 0.25 if task == members[0] else 9.0, **fields}
        for task in reversed(members)
    ]


def records():
    """Worker 0 misses steps 32 to 50, and worker 1 is evicted after step 100."""
    eviction = {"task": B, "slowdown": 3.0, "phase": "input", "replacement": None}
    return [
        *process(A, 1, 31), *process(A, 51, 120), *process(B, 1, 100), *change(1, 0, [A, B]),
        *change(2, 31, [B], lost=[A]), *change(3, 50, [B, A], joined=[A]), *change(4, 100, [A], lost=[B]),
        {"kind": "worker_evicted", "at": time_of(99), **eviction},
    ]  # fmt: skip


def test_totals_cover_the_steps_of_all_workers_once():
    summary = summary_of(Run.of(records()))
    assert (summary["updates"], summary["rows"], len(summary["fits"])) == (120, 960, 1)
    assert summary["training_seconds"] == pytest.approx(120 / 32)
    assert [one["epoch"] for one in summary["epochs"]] == [0, 1, 2]


def test_each_change_is_shown_once(tmp_path):
    file = LinesFile(tmp_path, A)
    file.write(records())
    file.close()
    shown = [line for line in report.write(str(tmp_path)).splitlines() if line.startswith("At ")]
    assert shown == [
        "At 0.0 s: 2 workers from step 0, led by worker:0.",
        "At 1.0 s: 1 worker from step 31, led by worker:1; lost: worker:0; training paused for 0.25 s.",
        "At 1.6 s: 2 workers from step 50, led by worker:1; joined: worker:0; training paused for 0.25 s.",
        "At 3.1 s: worker:1 was evicted for taking 3.0 times as long per batch, mostly in input; there was no spare.",
        "At 3.1 s: 1 worker from step 100, led by worker:0; lost: worker:1; training paused for 0.25 s.",
    ]
    page = (tmp_path / "report.html").read_text()
    assert [page.count(line.partition(" s: ")[2]) for line in shown] == [1] * 5
    # Two workers are at the top of the chart, and one is at half height.
    assert "M0 100H0.0V0.0H258.3V50.0H416.7V0.0H833.3V50.0H1000" in page
    marks = json.loads((tmp_path / "trace.json").read_text())["traceEvents"]
    assert sum(mark["name"] == "membership_changed" for mark in marks) == 4


def test_a_generation_number_may_recur_after_a_restart():
    summary = summary_of(Run.of([*change(1, 0, [A, B]), *change(1, 64, [A, B])]))
    assert [one["step"] for one in summary["membership"]] == [0, 64]


def test_a_run_of_fixed_size_has_no_such_section():
    summary = summary_of(recorded.steps(num_steps=10))
    assert (membership.lines(summary), membership.section(summary)) == ([], "")


@pytest.mark.parametrize("name", ["membership_changed", "worker_evicted"])
def test_the_events_are_recorded(name):
    events.emit(name, task=B)
    record = json.loads(LISTENER.recent.pop())
    assert (record["kind"], record["task"]) == (name, B)
