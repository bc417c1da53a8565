"""Sends a snapshot to a host, and fetches a job's results."""

from __future__ import annotations

import collections
import concurrent.futures
import os
import pathlib
import tempfile
import time
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

from tfdist_ext._src.tools.launch.project import delivery, entries
from tfdist_ext._src.tools.launch.project.entries import Entry
from tfdist_ext._src.tools.launch.project.progress import Progress, amount
from tfdist_ext._src.tools.launch.project.snapshot import Snapshot
from tfdist_ext._src.tools.launch.project.workspace import Result
from tfdist_ext._src.tools.launch.ssh.connection import Connection, HostError, on_hosts, result_of
from tfdist_ext._src.tools.scripts.files import times

# Messages in flight, each of about `entries.CHUNK_BYTES`.
_WINDOW = 8
_MAX_PIECES = 1000
_POLL_SECONDS = 0.5
_SHARED_HOME_SECONDS = 24 * 3600.0

# What identifies a piece in a message, its size, and its bytes.
_Piece = tuple[list[Any], int, bytes]


def send(connection: Connection, snapshot: Snapshot, progress: Progress) -> str | None:
    """Sends the contents that a host lacks. Returns their `amount`, or None if it had all.

    Raises:
        HostError: The host has failed, or a file has changed.
    """
    sent, deadline = list[str](), time.monotonic() + _SHARED_HOME_SECONDS
    while (missing := connection.call("missing")) != []:
        if missing is None:  # A host with the same home directory is receiving them.
            if time.monotonic() > deadline:
                raise HostError("timed out while another job sent the same files")
            time.sleep(_POLL_SECONDS)
            continue
        if not set(sent).isdisjoint(missing):
            raise HostError("has lost files that it has just received. Check its disk")
        progress.expect(sum(map(snapshot.sizes.__getitem__, missing)))
        try:
            for batch, rejected in _in_flight(connection, "receive", _pieces_of(snapshot, missing)):
                if rejected:
                    raise OSError(f"{snapshot.name_of(rejected[0])} has changed since the job started")
                progress.advance(sum(size for _, size, _ in batch))
        except OSError as error:
            raise HostError(f"cannot get the job's files: {error}") from None
        sent += missing
    files = set(sent) - {snapshot.digest}
    return amount(len(files), sum(map(snapshot.sizes.__getitem__, files))) if files else None


def fetch(
    connections: Mapping[str, Connection], job: str, root: pathlib.Path, *, with_checkpoints: bool = False
) -> tuple[str | None, list[str]]:
    """Brings the results of a job into a directory.

    Args:
        connections: The hosts, the leader's first. The others add only the files that it lacks.
        job: The ID of the job.
        root: The directory.
        with_checkpoints: Whether to fetch the leader's checkpoints too.

    Returns:
        A line about what has arrived, if anything has, and lines about conflicts.

    Raises:
        HostError: A host has failed, or the directory cannot be written. The message names the host.
    """
    leader, listings = next(iter(connections)), dict[str, Any]()

    def list_results(host: str) -> None:
        asks = with_checkpoints and host == leader
        listings[host] = connections[host].call("results", job=job, with_checkpoints=asks)

    _raise_first(on_hosts(connections, list_results))
    offered = {
        host: {name: Result.from_plain(one) for name, one in listings[host]["results"].items()}
        for host in connections
    }
    removed = listings[leader]["removed"]
    if not all(map(entries.is_inside, [*removed, *(name for names in offered.values() for name in names)])):
        raise HostError("a host has named a file outside of the job's directory")
    chosen, results, staged = choose(offered), dict[str, Result](), dict[str, pathlib.Path]()
    progress = Progress("fetching the job's files")
    try:
        with tempfile.TemporaryDirectory(
            prefix=entries.TEMPORARY, dir=root if any(chosen.values()) else None
        ) as folder:

            def download(host: str) -> None:
                files = {name: one for name, one in chosen[host].items() if one.entry.is_file}
                paths = {name: pathlib.Path(folder, entries.digest([os.fsencode(name)])) for name in files}
                _download(connections[host], files, paths, progress)
                results.update(chosen[host])
                for name, one in files.items():
                    digest = entries.digest(entries.chunks(paths[name], one.entry.size))
                    results[name] = _with_content(one, digest)
                staged.update(paths)

            _raise_first(on_hosts(connections, download))
            done = delivery.deliver(root, job, dict(sorted(results.items())), staged, removed)
    except OSError as error:
        raise HostError(f"cannot write to {root}: {error}") from None

    def mark(host: str) -> None:
        marks = {
            name: _with_content(one, results.get(name, one).entry.content)
            for name, one in offered[host].items()
        }
        connections[host].call("mark_fetched", results=marks)

    on_hosts(
        filter(offered.get, connections), mark
    )  # Without the marks, a host only keeps its copies for longer.
    arrived, notes = _describe(done, results)
    if outside := listings[leader]["outside"]:
        notes.append(
            f"{leader} also has {entries.listed(outside)}, outside the working directory. Copy that with scp"
        )
    return arrived, notes


def choose(offered: Mapping[str, Mapping[str, Result]]) -> dict[str, dict[str, Result]]:
    """Returns the results to take from each host. Hosts with their own disks name one file after their own clocks."""
    chosen, taken = {}, set[str]()
    for host, results in offered.items():
        chosen[host] = {name: one for name, one in results.items() if times.without_times(name) not in taken}
        taken.update(map(times.without_times, results))
    return chosen


def _describe(done: delivery.Delivery, results: Mapping[str, Result]) -> tuple[str | None, list[str]]:
    notes = []
    if done.conflicts:
        notes.append(
            f"did not overwrite {entries.listed(done.conflicts)}, which the job had not seen in this form. Its own "
            f"files are in {done.folder}"
        )
    if done.deleted:
        notes.append(
            f"deleted {entries.listed(done.deleted)}, which an earlier job had written and this one has removed"
        )
    if done.kept:
        notes.append(f"the job has removed {entries.listed(done.kept)} on its host, but not here")
    if not done.placed:
        return None, notes
    tops = dict.fromkeys("".join(name.partition("/")[:2]) for name in done.placed)
    size = amount(len(done.placed), sum(results[name].entry.size for name in done.placed))
    return f"fetched {size}: {entries.listed(tops)}", notes


def _with_content(result: Result, content: str) -> Result:
    return Result(Entry(result.entry.kind, content, result.entry.size), *result[1:])


def _download(
    connection: Connection, files: Mapping[str, Result], paths: Mapping[str, pathlib.Path], progress: Progress
) -> None:
    progress.expect(sum(one.entry.size for one in files.values()))
    pieces = (
        ([name, start], min(entries.CHUNK_BYTES, one.entry.size - start), b"")
        for name, one in files.items()
        for start in range(0, max(1, one.entry.size), entries.CHUNK_BYTES)
    )
    for batch, data in _in_flight(connection, "read_results", pieces):
        rest = memoryview(data)
        for (name, _), size, _ in batch:
            with paths[name].open("ab") as file:
                file.write(rest[:size])
            rest = rest[size:]
        progress.advance(len(data))


def _pieces_of(snapshot: Snapshot, digests: Iterable[str]) -> Iterator[_Piece]:
    for digest in digests:
        for chunk in snapshot.read(digest):
            yield [digest, False], len(chunk), chunk
        yield [digest, True], 0, b""


def _in_flight(
    connection: Connection, kind: str, pieces: Iterable[_Piece]
) -> Iterator[tuple[list[_Piece], Any]]:
    """Calls a method for batches of pieces, several at a time, and yields each batch with its result."""
    pending: collections.deque[tuple[list[_Piece], concurrent.futures.Future[Any]]] = collections.deque()
    for batch in _batches(pieces):
        data = b"".join(data for _, _, data in batch)
        pending.append((batch, connection.ask(kind, data, pieces=[[*key, size] for key, size, _ in batch])))
        if len(pending) == _WINDOW:
            yield pending[0][0], result_of(pending.popleft()[1])
    yield from ((batch, result_of(reply)) for batch, reply in pending)


def _batches(pieces: Iterable[_Piece]) -> Iterator[list[_Piece]]:
    batch, num_bytes = list[_Piece](), 0
    for piece in pieces:
        batch.append(piece)
        if (num_bytes := num_bytes + piece[1]) >= entries.CHUNK_BYTES or len(batch) == _MAX_PIECES:
            yield batch
            batch, num_bytes = [], 0
    if batch:
        yield batch


def _raise_first(problems: Mapping[str, HostError]) -> None:
    for host, problem in problems.items():
        raise HostError(f"{host}: {problem}")
