"""Renders the summary of a run as an HTML page."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from tfdist_ext._src.base import html_page
from tfdist_ext._src.base.html_page import bullets, table, text
from tfdist_ext._src.base.plain_text import size
from tfdist_ext._src.tools.diagnostics.report import charts, hosts, membership, shares, tables

# In the order in which they are drawn.
_LANE = ("wait", "input", "pull", "compute", "communication", "push", "apply", "other", "between")
_AFTERWARDS = ("queue", "held", "apply")
# A program may call `fit` in a loop. Tables list all calls, charts only the last ones.
_MAX_CHARTED_FITS = 6


def page(summary: Mapping[str, Any]) -> str:
    """Returns the page of what `summary_of` returned."""
    parts = [f"<h1>{text(_title(summary))}</h1>", f'<p class="summary">{text(headline(summary))}</p>']
    for title, make in _SECTIONS:
        body = make(summary)
        if body:
            parts += [f"<h2>{title}</h2>", body]
    return html_page.page(_title(summary), charts.STYLE, parts)


def headline(summary: Mapping[str, Any]) -> str:
    """Returns the main figures of a run as text."""
    about, tasks = summary["about"], summary["about"].get("tasks", {})
    who = " and ".join(
        f"{number} {job}{'s' if number > 1 and job != 'ps' else ''}" for job, number in tasks.items()
    )
    how = f" under {about['strategy']}" if "strategy" in about else ""
    policy = f" with {about['policy']}" if "policy" in about else ""
    startup = (
        f" Start-up took another {summary['startup_seconds']:.2f} s." if summary["startup_seconds"] else ""
    )
    return (
        f"{who or 'This process'}{how}{policy}: {summary['updates']:,} updates and {summary['rows']:,} examples in "
        f"{summary['training_seconds']:.2f} s of training ({summary['rows_per_second']:,.0f} examples/s).{startup}"
    )


def _title(summary: Mapping[str, Any]) -> str:
    programs = [process["program"] for process in summary["processes"]]
    return f"Run of {programs[0]}" if programs else "Run report"


def _findings(summary: Mapping[str, Any]) -> str:
    lines = [*summary["warnings"]]
    lines += [f"{one['text']} (saves up to {one['gain']:.0%})" for one in summary["advice"]]
    if summary["not_written"]:
        lines.append(f"{summary['not_written']:,} records could not be written in time and are missing here.")
    return bullets(lines) if lines else "<p>No straggler or other bottleneck was found.</p>"


def _lane(one: Mapping[str, Any], kind: str) -> dict[str, float]:
    seconds = {**one["seconds"], "between": one["between_seconds"]}
    left_out = _AFTERWARDS if kind == "pushes" else ()
    return {phase: seconds[phase] for phase in _LANE if phase in seconds and phase not in left_out}


def _total(lane: Mapping[str, float]) -> str:
    return f"{1e3 * sum(lane.values()):.1f} ms"


def _fits(summary: Mapping[str, Any]) -> str:
    rows = [
        [
            number, f"{one['updates']:,}", f"{one['rows']:,}",
            f"{one['startup_seconds']:.2f}" if one["startup_seconds"] else "none recorded",
            f"{one['training_seconds']:.2f}", f"{one['rows_per_second']:,.0f}",
        ]
        for number, one in enumerate(summary["fits"], start=1)
    ]  # fmt: skip
    head = ("fit call", "updates", "examples", "start-up (s)", "training (s)", "examples/s")
    return f'<div class="wide">{table(head, rows, num_text=1)}</div>' if len(rows) > 1 else ""


def _for_each_fit(summary: Mapping[str, Any], render: Callable[[int], str]) -> str:
    count = len(summary["fits"])
    if count == 1:
        return render(0)
    return "".join(
        f"<h3>Fit call {index + 1} of {count}</h3>{render(index)}"
        for index in range(count)[-_MAX_CHARTED_FITS:]
    )


def _loss(summary: Mapping[str, Any]) -> str:
    def render(index: int) -> str:
        epochs = [one for one in summary["epochs"] if one["fit"] == index]
        curves = {
            name: [(one["epoch"] + 1, one["logs"][name]) for one in epochs if name in one["logs"]]
            for name in ("loss", "val_loss")
        }
        return charts.loss_curves({name: points for name, points in curves.items() if points})

    return _for_each_fit(summary, render) if any("loss" in one["logs"] for one in summary["epochs"]) else ""


def _split(summary: Mapping[str, Any]) -> str:
    kind = summary["kind"]
    note = (
        f"<p>Mean milliseconds per {'step' if kind == 'steps' else 'push'}. <em>between</em> is time outside the step, "
        "such as callbacks. <em>hidden</em> is communication that overlaps with computation."
        + (
            " The last three phases take place after the worker has sent the push."
            if kind == "pushes"
            else ""
        )
        + "</p>"
    )
    return note + _for_each_fit(summary, lambda index: _phases(kind, summary["fits"][index]["split"]))


def _phases(kind: str, split: Mapping[str, Any]) -> str:
    if not split:
        return "<p>No step was timed.</p>"
    lanes = {task: _lane(one, kind) for task, one in split.items()}
    longest = max(sum(lane.values()) for lane in lanes.values())
    rows = [
        f'<div class="lane"><b>{text(task)}</b>{charts.bar(lane, longest)}<span>{_total(lane)}</span></div>'
        for task, lane in lanes.items()
    ]
    phases = list(next(iter(lanes.values())))
    afterwards = _AFTERWARDS if kind == "pushes" else ()
    head = ["worker", kind, *phases, "hidden", *afterwards]
    cells = [
        [
            task, f"{one['count']:,}", *(f"{1e3 * lanes[task][phase]:.2f}" for phase in phases),
            f"{1e3 * one['hidden_seconds']:.2f}", *(f"{1e3 * one['seconds'][phase]:.2f}" for phase in afterwards),
        ]
        for task, one in split.items()
    ]  # fmt: skip
    return "".join(
        [*rows, charts.legend(phases), f'<div class="wide">{table(head, cells, num_text=1)}</div>']
    )


def _over_time(summary: Mapping[str, Any]) -> str:
    lanes = summary["over_time"]
    left_out = _AFTERWARDS if summary["kind"] == "pushes" else ()
    totals = sorted(
        sum(seconds for phase, seconds in point["seconds"].items() if phase not in left_out)
        for points in lanes.values()
        for point in points
    )
    if not totals:
        return ""
    # A few long steps, as the first of an epoch, must not press all others to the ground.
    highest = 2 * totals[int(0.8 * (len(totals) - 1))]
    starts = [one["began"] for some in summary["startups"].values() for one in some]
    x = charts.Axis("time since the first step (s)", min([0.0, *starts]), summary["seconds"])
    y = charts.Axis("step time (ms)", 0.0, 1e3 * highest)
    timed = next(iter(lanes.values()))[0]["seconds"]
    phases = ["start-up"] if starts else []
    phases += [phase for phase in _LANE if phase in timed and phase not in left_out]
    parts = []
    for task, points in lanes.items():
        bands = [{**one, "seconds": {"start-up": math.inf}} for one in summary["startups"][task]]
        parts.append(f"<h3>{text(task)}</h3>{charts.columns([*bands, *points], phases, x, y)}")
    return "".join(parts) + charts.legend(phases)


def _ages(summary: Mapping[str, Any]) -> str:
    return charts.histogram(summary["ages"]) if summary["ages"] else ""


def _dropped(summary: Mapping[str, Any]) -> str:
    rows = [
        [
            one["task"],
            one["reason"],
            f"{one['pushes']:,}",
            f"{one['read_again']:,}",
            f"{one['rows']:,}",
            f"{one['seconds']:.2f}",
        ]
        for one in summary["dropped"]
    ]
    head = ("worker", "reason", "pushes", "requeued", "examples", "seconds")
    return f'<div class="wide">{table(head, rows, num_text=2)}</div>' if rows else ""


def _scaling(summary: Mapping[str, Any]) -> str:
    one = summary["scaling"]
    if one is None:
        return ""
    kind = "weak" if one["is_weak"] else "strong"
    serial = (
        ""
        if one["serial_fraction"] is None
        else f" Serial fraction (Karp-Flatt): {one['serial_fraction']:.2f}."
    )
    return (
        f"<p>{one['num_workers']} workers are {one['speed_up']:.2f} times as fast as one device "
        f"({one['speed']:,.0f} against {one['one_device_speed']:,.0f} examples/s): {kind} scaling with an "
        f"efficiency of <b>{one['efficiency']:.0%}</b>. Workers spend {one['predicted_efficiency']:.0%} of their time "
        f"on input, computation and updates.{serial}</p>"
    )


def cost_text(cost: Mapping[str, Any]) -> str:
    """Returns the `cost` entry of a summary as a sentence."""
    epoch = "" if cost["per_epoch"] is None else f", {cost['per_epoch']:.4g} per epoch"
    return (
        f"{cost['total']:.4g} in total{epoch}, {cost['per_million_rows']:.4g} per million examples applied."
    )


def _cost(summary: Mapping[str, Any]) -> str:
    return "" if summary["cost"] is None else f"<p>{cost_text(summary['cost'])}</p>"


def _epochs(summary: Mapping[str, Any]) -> str:
    epochs = summary["epochs"]
    names = list(dict.fromkeys(name for one in epochs for name in one["logs"]))
    fit_column = ["fit call"] if len(summary["fits"]) > 1 else []
    head = (*fit_column, "epoch", "ended at (s)", *names)
    rows = [
        [
            *([f"{one['fit'] + 1}"] if fit_column else []),
            f"{one['epoch'] + 1}",
            f"{one['at']:.1f}",
            *(f"{one['logs'][name]:.4g}" if name in one["logs"] else "" for name in names),
        ]
        for one in epochs
    ]
    return f'<div class="wide">{table(head, rows, num_text=len(fit_column) + 1)}</div>' if rows else ""


def _checkpoints(summary: Mapping[str, Any]) -> str:
    rows = [
        [f"{one['step']:,}", f"{one['at']:.1f}", f"{one['seconds']:.2f}", size(one["num_bytes"] or 0)]
        for one in summary["checkpoints"]
    ]
    return table(("step", "at (s)", "duration (s)", "size"), rows, num_text=0) if rows else ""


def _failures(summary: Mapping[str, Any]) -> str:
    rows = [[f"{one['at']:.1f} s", one["what"], one["task"], one["reason"]] for one in summary["failures"]]
    rows += [
        ["", f"restart {process['restarts']}", process["task"], ""]
        for process in summary["processes"]
        if process["restarts"]
    ]
    return table(("time", "event", "task", "reason"), rows, num_text=4) if rows else ""


def _processes(summary: Mapping[str, Any]) -> str:
    clocks = summary["clocks"]
    rows = [
        [one["task"], one["host"], one["process"], _clock(clocks.get(one["task"]))]
        for one in summary["processes"]
    ]
    return (
        f'<div class="wide">{table(("task", "host", "process ID", "clock offset"), rows, num_text=4)}</div>'
        if rows
        else ""
    )


def _clock(offset: Mapping[str, float] | None) -> str:
    if offset is None:
        return "not measured"
    return f"{1e3 * offset['seconds']:+.2f} ± {1e3 * offset['error']:.2f} ms"


_SECTIONS: Sequence[tuple[str, Any]] = (
    ("Findings", _findings),
    ("Fit calls", _fits),
    ("Loss", _loss),
    ("Step time by phase", _split),
    ("Step time over the run", _over_time),
    ("Shares of the batch", shares.section),
    ("Hosts and links", hosts.section),
    ("Workers over the run", membership.section),
    ("Staleness", _ages),
    ("Dropped pushes", _dropped),
    ("Scaling", _scaling),
    ("Cost", _cost),
    ("Epochs", _epochs),
    ("Embedding tables", tables.section),
    ("Checkpoints", _checkpoints),
    ("Failures and restarts", _failures),
    ("Processes", _processes),
)
