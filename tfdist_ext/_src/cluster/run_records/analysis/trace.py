"""How does a run look on a time line? The Trace Event Format, which Perfetto and Chrome open. Pure.

One lane a task; steps and their phases are slices, losses, checkpoints and the like are marks. Of a stretch with many
short steps the last one is drawn.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from tfdist_ext._src.cluster.run_records.analysis.run import Run, membership_changes, startup_seconds
from tfdist_ext._src.cluster.run_records.recording.windows import AFTERWARDS

MARKS = (
    "checkpoint_committed checkpoint_failed checkpoint_not_stored checkpoint_passed_over checkpoint_restored "
    "epoch_ended worker_lost worker_overdue worker_returned worker_evicted membership_changed"
).split()


def trace(run: Run) -> dict[str, Any]:
    """Returns a trace as plain data; written as JSON it can be opened at ui.perfetto.dev.

    Args:
        run: The run.
    """
    events: list[dict[str, Any]] = [
        {"ph": "M", "pid": 1, "tid": 1, "name": "process_name", "args": {"name": "tfdist_ext"}}
    ]
    origin = min((some[0]["began"] - startup_seconds(some[0]) for some in run.windows.values()), default=0.0)
    # The lane whose number is the process' would be taken for its main thread.
    for lane, task in enumerate(run.windows, start=2):
        error = run.clocks[task].error if task in run.clocks else 0.0
        about = f"{task} (clock within {1e3 * error:.2f} ms)" if error else task
        events.append({"ph": "M", "pid": 1, "tid": lane, "name": "thread_name", "args": {"name": about}})
        for record in run.windows[task]:
            events += _slices(record, lane, origin, run.kind)
    events += _schedules(run, len(run.windows) + 2, origin)
    for name in MARKS:
        for record in membership_changes(run) if name == "membership_changed" else run.others.get(name, []):
            details = {key: str(value) for key, value in record.items() if key not in ("kind", "at")}
            when = _microseconds(record["at"] - origin)
            events.append(
                {"ph": "i", "s": "g", "pid": 1, "tid": 0, "name": name, "ts": when, "args": details}
            )
    return {"traceEvents": events, "displayTimeUnit": "ms"}


def _schedules(run: Run, first_lane: int, origin: float) -> Iterator[dict[str, Any]]:
    """Yields a lane for each pipeline stage, with its forward and backward passes."""
    records = run.of_kind("pipeline_timed")
    for lane, (task, stage) in enumerate(sorted({(r["task"], r["stage"]) for r in records}), first_lane):
        common, zero = (
            {"pid": 1, "tid": lane},
            origin + (run.clocks[task].seconds if task in run.clocks else 0.0),
        )
        yield {**common, "ph": "M", "name": "thread_name", "args": {"name": f"stage {stage} on {task}"}}
        for span in (
            span for r in records if (r["task"], r["stage"]) == (task, stage) for span in r["spans"]
        ):
            begin, end = (_microseconds(span[edge] - zero) for edge in ("began", "ended"))
            yield {
                **common,
                "ph": "X",
                "name": f"{span['name']} {span['micro_batch']}",
                "ts": begin,
                "dur": end - begin,
            }


def _slices(record: dict[str, Any], lane: int, origin: float, kind: str) -> Iterator[dict[str, Any]]:
    """Yields a step, and the phases inside of it: whole microseconds, so that none reaches out of it by rounding."""
    sample = record["sample"]
    common = {"ph": "X", "pid": 1, "tid": lane}
    if startup := startup_seconds(record):
        called, ready = (_microseconds(record["began"] - origin - before) for before in (startup, 0.0))
        yield {**common, "name": "start-up", "ts": called, "dur": ready - called}
    edges, phases = [sample["began"] - origin], []
    for phase, seconds in sample["seconds"].items():
        if phase != "wait" and phase not in AFTERWARDS[kind]:
            phases.append(phase)
            edges.append(edges[-1] + seconds)
    ticks = [_microseconds(edge) for edge in edges]
    end = max(ticks[-1], _microseconds(sample["ended"] - origin))
    details = {phase: f"{1e3 * seconds:.3f} ms" for phase, seconds in sample["seconds"].items()}
    name = f"{'step' if kind == 'steps' else 'push for update'} {record['last']}"
    yield {**common, "name": name, "ts": ticks[0], "dur": end - ticks[0], "args": details}
    for phase, begin, following in zip(phases, ticks, ticks[1:], strict=False):
        if following > begin:
            yield {**common, "name": phase, "ts": begin, "dur": following - begin}


def _microseconds(seconds: float) -> int:
    return max(0, round(1e6 * seconds))
