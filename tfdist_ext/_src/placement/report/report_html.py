"""How does a placement report look in a browser? One page without scripts, fonts or images from elsewhere."""

from __future__ import annotations

from typing import Any

from tfdist_ext._src.base import html_page
from tfdist_ext._src.base.html_page import bullets, table, text
from tfdist_ext._src.base.plain_text import size

_STYLE = """
rect { stroke: Canvas; stroke-width: .6; }
.bar { fill: var(--bar); } .critical { fill: var(--critical); }
"""
_WIDTH, _ROW, _LETTER = 1000, 26, 6.5
_MOST_BARS = 4000


def page(report: Any) -> str:
    """Returns the page of a `Report`."""
    parts = [
        f"<h1>{text(report.function)}</h1>",
        f'<p class="summary">{text(_summary(report))}</p>',
        "<h2>Devices</h2>",
        table(
            ("device", "operations", "FLOPs", "variables", "slots", "peak", "busy"),
            [
                (
                    row.device, f"{row.num_operations:,}", f"{row.flops:.3g}", size(row.variable_bytes),
                    size(row.slot_bytes), size(row.peak_bytes), f"{1e3 * row.busy_seconds:.3f} ms",
                )
                for row in report.devices
            ],
            num_text=1,
        ),
        "<h2>Predicted schedule</h2>",
        _timeline(report),
    ]  # fmt: skip
    if report.transfers:
        parts += ["<h2>What crosses</h2>", _transfers(report)]
    for title, lines in (
        ("Memory", report.memory),
        ("Layers", report.layers),
        ("Try", [f"{one.text} ({1e3 * one.gain_seconds:.3f} ms)" for one in report.suggestions]),
        ("Apart from its variable", report.apart),
        ("Put elsewhere by TensorFlow", report.soft_placement),
        ("Not honoured", report.not_honoured),
        ("Tied to a variable", report.colocations),
        ("No device requested", report.unplaced),
        ("Not known", report.notes),
    ):
        if lines:
            parts += [f"<h2>{title}</h2>", bullets(lines)]
    parts += ["<h2>Operations</h2>", _operations(report)]
    return html_page.page(f"Placement of {report.function}", _STYLE, parts)


def _summary(report: Any) -> str:
    measured = "" if report.measured_seconds is None else f", {1e3 * report.measured_seconds:.3f} ms measured"
    return (
        f"{len(report.operations):,} operations, {1e3 * report.predicted_seconds:.3f} ms predicted{measured}, "
        f"{size(report.cut_bytes)} cross between devices in a step."
    )


def _timeline(report: Any) -> str:
    """Draws when each operation runs, a row for each device; those that decide the end in another colour."""
    total = report.predicted_seconds or 1.0
    row_of = {row.device: index for index, row in enumerate(report.devices)}
    critical = set(report.schedule.critical_path)
    left = 20 + _LETTER * max(map(len, row_of))
    height = _ROW * (len(row_of) + 1)
    scale = (_WIDTH - left - 10) / total
    shapes = [
        f'<text x="0" y="{_ROW * index + 17}">{text(device)}</text>' for device, index in row_of.items()
    ]
    drawn = [
        row for row in report.operations if report.schedule.finish[row.name] > report.schedule.start[row.name]
    ]
    for row in drawn[:_MOST_BARS]:
        start, finish = report.schedule.start[row.name], report.schedule.finish[row.name]
        label = text(f"{row.name} ({row.kind}), {1e3 * (finish - start):.4f} ms")
        kind = "critical" if row.name in critical else "bar"
        shapes.append(
            f'<rect class="{kind}" x="{left + start * scale:.2f}" y="{_ROW * row_of[row.device] + 4}" '
            f'width="{max(0.5, (finish - start) * scale):.2f}" height="{_ROW - 8}"><title>{label}</title></rect>'
        )
    shapes.append(f'<text x="{left}" y="{height - 6}">0</text>')
    shapes.append(f'<text x="{_WIDTH - 80}" y="{height - 6}">{1e3 * total:.3f} ms</text>')
    picture = f'<svg viewBox="0 0 {_WIDTH} {height}" role="img" aria-label="schedule">{"".join(shapes)}</svg>'
    return picture + "<p>Orange bars are on the critical path. Hover over a bar to see its name.</p>"


def _transfers(report: Any) -> str:
    rows = [
        (
            f"{one.producer}:{one.output}", one.source, one.destination, one.dtype,
            "sparse" if one.sparse else "dense", ", ".join(one.consumers), size(one.num_bytes),
        )
        for one in sorted(report.transfers, key=lambda one: -one.num_bytes)
    ]  # fmt: skip
    return table(("tensor", "from", "to", "dtype", "kind", "for", "bytes"), rows, num_text=6)


def _operations(report: Any) -> str:
    rows = [
        (row.name, row.kind, row.requested or "-", row.assigned or "-", row.device)
        for row in report.operations
    ]
    return table(("operation", "type", "requested", "assigned", "expected"), rows, num_text=5)
