"""What does a run do at this moment? One page of a terminal."""

from __future__ import annotations

import time
from collections.abc import Sequence
from typing import Any

from rich import box
from rich.console import Group
from rich.table import Table
from rich.text import Text

from tfdist_ext._src.cluster.run_records.analysis.run import Run
from tfdist_ext._src.cluster.run_records.analysis.split import split_of
from tfdist_ext._src.cluster.run_records.analysis.straggler import Straggler
from tfdist_ext._src.cluster.run_records.analysis.stragglers import stragglers
from tfdist_ext._src.cluster.run_records.recording.windows import AFTERWARDS, Record
from tfdist_ext._src.tools.diagnostics.report import hosts

# What is shown is the mean over this time; a worker that says nothing for so long is called silent.
RECENT_SECONDS = 10.0
# Whoever was slow in this time is called so.
_KEPT_SECONDS = 300.0
# Links are measured over this time.
_LINK_SECONDS = 30.0


def latest(records: list[Record], now: float) -> list[Record]:
    """Returns records without what is too old to be shown."""
    records = [r for r in records if r["kind"] != "traffic_timed" or r["at"] >= now - _LINK_SECONDS]
    return [r for r in records if r["kind"] not in ("steps", "pushes") or r["ended"] >= now - _KEPT_SECONDS]


def screen(records: Sequence[Record], now: float) -> Group:
    """Returns what `tfdist-ext top` shows.

    Args:
        records: Those of all processes so far.
        now: Unix seconds.
    """
    whole = Run.of(records)
    recent = {
        task: [record for record in some if record["ended"] >= now - RECENT_SECONDS]
        for task, some in whole.windows.items()
    }
    split = split_of(whole.kind, {task: some for task, some in recent.items() if some})
    slow = {one.task: one for one in stragglers(whole) if one.is_persistent}
    phases = [
        phase
        for one in list(split.tasks.values())[:1]
        for phase in one.seconds
        if phase not in AFTERWARDS[whole.kind]
    ]
    table = Table(box=box.SIMPLE_HEAD, padding=(0, 1, 0, 0), pad_edge=False)
    for name in (
        "task",
        "step" if whole.kind == "steps" else "version",
        "examples/s",
        *phases,
        "between",
        "state",
    ):
        is_text = name in ("task", "state")
        table.add_column(name, justify="left" if is_text else "right", no_wrap=name != "state")
    for task, some in whole.windows.items():
        one, last = split.tasks.get(task), some[-1]
        times: list[str] = [""] * (len(phases) + 1)
        if one is not None:
            times = [f"{1e3 * one.seconds[p]:.1f}" for p in phases] + [f"{1e3 * one.between_seconds:.1f}"]
        rate = _rate(recent[task])
        table.add_row(task, f"{last['last']:,}", f"{rate:,.0f}", *times, _state(whole, task, last, slow, now))
    clock = time.strftime("%H:%M:%S", time.localtime(now))
    title = f"{clock}  milliseconds per {'step' if whole.kind == 'steps' else 'push'}, over {RECENT_SECONDS:.0f} s"
    return Group(Text(title, style="bold"), table, *_notes(whole))


def _rate(records: Sequence[Record]) -> float:
    if not records:
        return 0.0
    return sum(r["rows"] for r in records) / max(records[-1]["ended"] - records[0]["began"], 1e-9)


def _state(run: Run, task: str, last: Record, slow: dict[str, Straggler], now: float) -> Text:
    changes = [
        r for r in run.of_kind("worker_lost", "worker_overdue", "worker_returned") if r["task"] == task
    ]
    if changes and changes[-1]["kind"] != "worker_returned":
        return Text(changes[-1]["kind"].removeprefix("worker_"), style="bold red")
    if any(r["task"] == task and r["at"] > last["began"] - 1 for r in run.of_kind("worker_evicted")):
        return Text("evicted", style="yellow")
    if last["ended"] < now - RECENT_SECONDS:
        return Text(f"silent for {now - last['ended']:.0f} s", style="yellow")
    if task in slow:
        return Text(f"slow in {slow[task].phase}, {slow[task].factor:.1f} times", style="yellow")
    return Text("training", style="green")


def _notes(run: Run) -> list[Any]:
    ages = [
        int(age) for some in run.windows.values() for record in some[-20:] for age in record.get("ages", {})
    ]
    notes = [f"Maximum staleness of recent pushes: {max(ages)} updates."] if ages else []
    dropped = len(run.others.get("dropped", []))
    if dropped:
        notes.append(f"{dropped:,} pushes were dropped.")
    epochs = run.of_kind("epoch_ended")
    if epochs:
        logs = ", ".join(f"{name} {value:.4g}" for name, value in epochs[-1]["logs"].items())
        notes.append(f"Epoch {epochs[-1]['epoch'] + 1} ended with {logs}.")
    notes += hosts.lines({"hosts": hosts.summary_of(run)})
    return [Text(note) for note in notes]
