"""Describes the candidates of a search and its outcome as text."""

from __future__ import annotations

import textwrap
from collections.abc import Iterator

from tfdist_ext._src.base import plain_text
from tfdist_ext._src.base.json_input import shortened
from tfdist_ext._src.tools.launch.tuning.search import Row, Search, is_faster
from tfdist_ext._src.tools.launch.tuning.settings import Settings

_HEADER = ("", "settings", "examples/s", "speed-up", "batch", "peak MiB", "result")
_WIDTH = 110


def label(settings: Settings, num_hosts: int = 1) -> str:
    """Names what differs from the defaults. An asterisk marks kernels that round differently.

    Example:
        >>> label(Settings(num_workers=2, pin_cores=True, onednn=True))
        '2 pinned workers, oneDNN on*'
    """
    workers = f"{settings.num_workers} {'pinned ' if settings.pin_cores else ''}workers"
    parts = [
        (workers if settings.num_workers > 1 else "1 process") + " per host" * (num_hosts > 1),
        settings.uses_mpi and "MPI",
        settings.onednn is not None and f"oneDNN {'on' if settings.onednn else 'off'}*",
        settings.keep_memory and "keep memory",
        settings.xla is not None and ("XLA*" if settings.xla else "XLA off*"),
        settings.intra_op_threads and f"intra-op {settings.intra_op_threads}",
        settings.inter_op_threads and f"inter-op {settings.inter_op_threads}",
        settings.bucket_bytes and f"{settings.bucket_bytes / 2**20:g} MiB buckets",
    ]
    return ", ".join(part for part in parts if isinstance(part, str))


def render(search: Search) -> str:
    """Returns the table and the notes of a search whose baseline was measured."""
    rows = [row for row in search.rows if row.runs or row.failure]
    cells = [_HEADER, *(_cells(row, search) for row in rows)]
    lines = plain_text.table(cells, "<<>>>><")
    notes = [textwrap.fill(note, _WIDTH, subsequent_indent="  ") for note in _notes(search, rows)]
    return "\n".join([*lines, "", *notes, ""])


def _cells(row: Row, search: Search) -> tuple[str, ...]:
    if row.failure:
        return "", label(row.settings, search.num_hosts), "-", "-", "-", "-", "failed"
    return (
        ">" if row is search.best else "",
        label(row.settings, search.num_hosts),
        f"{row.rate:,.{0 if row.rate >= 100 else 2}f}",
        f"{row.rate / search.rows[0].rate:.2f}",
        str(row.runs[0].batch_size),
        f"{max(run.peak_bytes for run in row.runs) / 2**20:,.0f}",
        row.verdict,
    )


def _notes(search: Search, rows: list[Row]) -> Iterator[str]:
    yield "> The selected settings. Each row is compared with the best one above it, on the script's first `fit`."
    if any("*" in label(row.settings) for row in rows):
        yield "* Changes floating-point rounding, so it applies only with --settings."
    for row in rows:
        if row.failure:
            yield f"Failed ({label(row.settings, search.num_hosts)}): {shortened(row.failure.reason, 300)}"
    yield from _worker_notes(search, [row for row in rows if not row.failure])
    if search.fixed:
        yield f"Not tried, because the script or the environment sets them: {', '.join(sorted(search.fixed))}."
    if not search.rows[0].runs[0].has_strategy:
        yield "Not tried, because the model has no tfdist_ext strategy: several workers, XLA and bucket sizes."
    yield from _gpu_notes(search)
    if search.ran_out_of_time:
        yield "The time limit ended the search early. Raise --max-seconds to try the remaining settings."


def _gpu_notes(search: Search) -> Iterator[str]:
    num_gpus, num_workers = search.rows[0].runs[0].num_gpus, search.best.settings.num_workers
    if num_gpus:
        yield "Not tried, because the model trains on GPUs: the settings for CPUs. Peak memory is the host's."
    flag = "the numbers in --hosts" if search.num_hosts > 1 else "--workers"
    if 0 < num_gpus < num_workers:
        yield f"The {num_workers} workers share GPUs, because the host has {num_gpus}. Remove {flag} to avoid that."
    elif num_gpus % num_workers:
        yield f"{num_workers} workers leave {num_gpus % num_workers} of the {num_gpus} GPUs unused. Remove {flag}."


def _worker_notes(search: Search, rows: list[Row]) -> Iterator[str]:
    alone = [row for row in rows if row.settings.num_workers == 1]
    several = [row for row in rows if row.settings.num_workers > 1]
    if not alone or not several:
        return
    one = max(alone, key=lambda row: row.rate)
    many = search.best if search.best.settings.num_workers > 1 else max(several, key=lambda row: row.rate)
    count = many.settings.num_workers
    if many.verdict != "not confirmed" and not is_faster(many, one):
        speed = f"{one.rate / many.rate:.2f} times as fast" if is_faster(one, many) else "about as fast"
        if search.num_hosts > 1:
            yield f"One process per host is {speed} as {count} workers per host."
        elif one.runs[0].num_gpus:
            yield f"One process with all GPUs is {speed} as {count} workers."
        else:
            yield (
                f"One process on all cores is {speed} as {count} workers: on this host, the job needs no distribution."
            )
    if (before := one.runs[0].batch_size) != (after := many.runs[0].batch_size):
        each, flag = (" per host", "--hosts NAME:N") if search.num_hosts > 1 else ("", "--workers")
        yield (
            f"The worker count changes the global batch, and with it the training result: {before} examples in one "
            f"process{each}, {after} with {count} workers{each}. Pass {flag} to fix the count."
        )
