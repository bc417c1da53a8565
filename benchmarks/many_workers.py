"""Counts the connections, messages and bytes of each worker in elastic groups of up to 256 processes.

    python -m benchmarks.many_workers [--workers 4 16 64 256] [--kill 0] [--secret]

The processes run on loopback without TensorFlow. They form a group, broadcast and all-reduce 4 MiB, all-reduce 64
bytes, and regroup after one is killed. Every result is checked. Counts omit ZeroMQ's heartbeats and framing; times
mostly show how many processes share a core. Requires Linux.
"""

from __future__ import annotations

import argparse
import collections
import contextlib
import json
import multiprocessing
import os
import pathlib
import statistics
import time
import traceback
from collections.abc import Callable, Iterator, Sequence
from multiprocessing.connection import Connection
from typing import Any

import numpy as np

from tfdist_ext._src.cluster.host.ports import ReservedPorts
from tfdist_ext._src.collectives.elastic.generation import Generation, Limits
from tfdist_ext._src.collectives.elastic.rendezvous import Rendezvous
from tfdist_ext._src.collectives.elastic.session import Session
from tfdist_ext._src.collectives.elastic.waiting import Waiting
from tfdist_ext._src.collectives.transport import links, packets
from tfdist_ext.collectives import ProcessGroup

PHASES = ("start", "broadcast", "all-reduce", "small all-reduce", "idle", "regroup")
PAYLOAD_BYTES = 4 << 20
_TIMEOUT_SECONDS = 300.0
_PEER_TIMEOUT_SECONDS = 30.0

Record = dict[str, Any]


def _count_sends(counts: collections.Counter[str]) -> None:
    def counting(send: Callable[..., Any]) -> Callable[..., Any]:
        def counted(link: Any, head: bytes, payload: Any, **options: Any) -> Any:
            result = send(link, head, payload, **options)
            if result is not False:  # A refused packet is sent again on a link.
                counts.update(messages=1, bytes=len(head) + payload.nbytes)
            return result

        return counted

    for kind in (links.Link, links.BulkLink, packets.PacketLink):
        kind.send = counting(kind.send)


def _count_descriptors() -> dict[str, int]:
    """Returns the number of established TCP connections, in both directions, and of open files."""
    targets = []
    for path in pathlib.Path("/proc/self/fd").iterdir():
        with contextlib.suppress(OSError):
            targets.append(os.readlink(path))
    rows = map(str.split, pathlib.Path("/proc/net/tcp").read_text().splitlines())
    established = {f"socket:[{row[9]}]" for row in rows if row[3] == "01"}
    return {"connections": len(established.intersection(targets)), "files": len(targets)}


def _create_session(addresses: Sequence[str], worker: int, secret: str | None) -> Session:
    size, names = len(addresses), [f"worker:{index}" for index in range(len(addresses))]
    limits = Limits(num_workers=size, min_workers=size - 1, max_workers=size)
    options = {"secret": secret, "insecure": not secret, "peer_timeout_seconds": _PEER_TIMEOUT_SECONDS}

    def connect(generation: Generation) -> ProcessGroup:
        workers = [process.worker for process in generation.processes]
        return ProcessGroup.connect(
            [member.address for member in generation.members],
            workers.index(worker),
            task_names=[names[index] for index in workers],
            group_name=f"generation {generation.number}",
            start_timeout_seconds=2 * _PEER_TIMEOUT_SECONDS,
            first_notice_seconds=_TIMEOUT_SECONDS,
            **options,
        )

    rendezvous = Rendezvous(addresses, names, worker, limits, hello={}, check_hello=lambda _: None, **options)
    timeouts = {"timeout_seconds": _TIMEOUT_SECONDS, "start_timeout_seconds": _TIMEOUT_SECONDS}
    return Session(Waiting(rendezvous, addresses, names, limits, **timeouts), connect)


def _run_phase(session: Session, phase: str) -> bool:
    """Returns whether the result is right."""
    if phase in ("start", "regroup"):
        totals = []
        session.agree(lambda group: totals.append(group.all_reduce(session.waiting.worker, name="members")))
        return bool(totals[-1] == sum(session.active_workers))
    if phase == "idle":
        time.sleep(1.0)
        return True
    group, length = session.members, 16 if phase == "small all-reduce" else PAYLOAD_BYTES // 4
    pattern = np.arange(length, dtype=np.float32) % 7
    if phase == "broadcast":
        return np.array_equal(group.broadcast(pattern + group.rank, name=phase), pattern)
    total = group.all_reduce(pattern + group.rank, name=phase)
    return np.array_equal(total, group.size * pattern + sum(range(group.size)))


def _work(addresses: Sequence[str], worker: int, secret: str | None, pipe: Connection) -> None:
    """Runs phases on request, and reports what it has sent since its last report."""
    counts: collections.Counter[str] = collections.Counter(messages=0, bytes=0)
    _count_sends(counts)
    try:
        pipe.recv()
        session, cpu_seconds = _create_session(addresses, worker, secret), time.process_time()
        while pipe.poll(_TIMEOUT_SECONDS):
            if (request := pipe.recv()) == "report":
                record = {**counts, "cpu_seconds": time.process_time() - cpu_seconds, **_count_descriptors()}
                counts.subtract(messages=record["messages"], bytes=record["bytes"])
                pipe.send({**record, "members": len(session.active_workers)})
                cpu_seconds = time.process_time()
            else:
                pipe.send(_run_phase(session, request) or "a wrong result")
    except Exception:
        pipe.send(traceback.format_exc())


def _ask(pipes: dict[int, Connection], request: str) -> list[Any]:
    for pipe in pipes.values():
        pipe.send(request)
    deadline, answers = time.monotonic() + _TIMEOUT_SECONDS, []
    for worker, pipe in pipes.items():
        answers.append(pipe.recv() if pipe.poll(max(0.0, deadline - time.monotonic())) else "no answer")
        if isinstance(answers[-1], str):
            raise RuntimeError(f"Worker {worker} failed in {request!r}: {answers[-1]}")
    return answers


@contextlib.contextmanager
def _started(size: int, secret: str | None) -> Iterator[tuple[list[Any], dict[int, Connection]]]:
    reserved, context = ReservedPorts(size), multiprocessing.get_context("fork")
    reserved.release()
    addresses, processes, pipes = [f"127.0.0.1:{port}" for port in reserved.ports], [], {}

    def work(worker: int, pipe: Connection) -> None:
        for inherited in pipes.values():
            inherited.close()
        for process in processes:
            os.close(process.sentinel)
        _work(addresses, worker, secret, pipe)

    try:
        for worker in range(size):
            pipes[worker], theirs = context.Pipe()
            process = context.Process(target=work, args=(worker, theirs), daemon=True)
            process.start()
            processes.append(process)
            theirs.close()
        for pipe in pipes.values():
            pipe.send("begin")
        yield processes, pipes
    finally:
        for process in processes:
            process.kill()
        for process in processes:
            process.join(10)


def measure(size: int, killed: int, secret: str | None = None) -> list[Record]:
    """Returns a record for each phase, with the median and the largest value of each count."""
    rows = []
    with _started(size, secret) as (processes, pipes):
        for phase in PHASES:
            if phase == "regroup":
                processes[killed].kill()
                del pipes[killed % size]
            begin = time.monotonic()
            _ask(pipes, phase)
            row: Record = {"workers": size, "phase": phase, "seconds": time.monotonic() - begin}
            # The last statuses are still on their way.
            time.sleep(size / 100 * (phase in ("start", "regroup")))
            records = _ask(pipes, "report")
            if (members := {record["members"] for record in records}) != {len(pipes)}:
                raise RuntimeError(f"{len(pipes)} workers formed groups of {members} in {phase!r}.")
            for name in ("connections", "files", "messages", "bytes", "cpu_seconds"):
                values = [record[name] for record in records]
                row[name] = statistics.median_low(values), max(values)
            rows.append(row)
    return rows


def _line(row: Record) -> str:
    formats = [
        ("connections", 1, 0),
        ("files", 1, 0),
        ("messages", 1, 0),
        ("bytes", 1e3, 1),
        ("cpu_seconds", 1, 2),
    ]
    cells = [
        f"{row[name][0] / unit:,.{digits}f} ({row[name][1] / unit:,.{digits}f})"
        for name, unit, digits in formats
    ]
    return f"| {row['workers']} | {row['phase']} | {' | '.join(cells)} | {row['seconds']:.1f} |"


def main() -> None:
    """Prints the table."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--workers", type=int, nargs="+", default=[4, 16, 64, 256])
    parser.add_argument("--kill", type=int, default=0, help="the worker to kill; 0 is the leader and the hub")
    parser.add_argument("--secret", action="store_true", help="encrypt the connections")
    parser.add_argument("--json", type=pathlib.Path, help="file for the results")
    options = parser.parse_args()
    print("Per worker: median (largest)\n")
    print(
        "| workers | phase | TCP connections | open files | messages | kB | CPU s | wall s |\n"
        + "|---" * 8
        + "|"
    )
    rows = []
    for size in options.workers:
        rows += measure(size, options.kill, os.urandom(16).hex() if options.secret else None)
        print(*map(_line, rows[-len(PHASES) :]), sep="\n", flush=True)
    if options.json:
        options.json.write_text(json.dumps(rows))


if __name__ == "__main__":
    main()
