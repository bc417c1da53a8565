"""Measures how long it takes to detect a lost worker and to print the command's help.

    python -m benchmarks.latency [--repeats 5] [--json results.json]

A killed worker should be detected in a small fraction of the peer timeout, and a stopped one shortly after it.
"""

from __future__ import annotations

import argparse
import multiprocessing
import os
import signal
import statistics
import subprocess
import sys
import time

from benchmarks.machine import write_results
from tfdist_ext._src.cluster.host.ports import ReservedPorts
from tfdist_ext.collectives import ProcessGroup
from tfdist_ext.errors import PeerLostError

PEER_TIMEOUT_SECONDS = 1.0
HELP_TARGET_SECONDS = 0.3


def _join(addresses: list[str], rank: int) -> ProcessGroup:
    group = ProcessGroup.connect(
        addresses, rank, task_names=["worker:0", "worker:1"], peer_timeout_seconds=PEER_TIMEOUT_SECONDS
    )
    group.barrier("ready")
    return group


def _idle(addresses: list[str]) -> None:
    group = _join(addresses, 1)
    signal.pause()
    group.close()


def detection_seconds(signum: signal.Signals) -> float:
    """Returns the time from sending a signal to a peer until a collective raises `PeerLostError`."""
    reserved = ReservedPorts(2)
    reserved.release()
    addresses = [f"127.0.0.1:{port}" for port in reserved.ports]
    peer = multiprocessing.get_context("spawn").Process(target=_idle, args=(addresses,), daemon=True)
    peer.start()
    assert peer.pid is not None
    group = _join(addresses, 0)
    began = time.monotonic()
    try:
        os.kill(peer.pid, signum)
        group.barrier("never")
    except PeerLostError:
        return time.monotonic() - began
    finally:
        peer.kill()
        peer.join()
        group.close()
    raise RuntimeError("The barrier completed without the peer.")


def help_seconds() -> float:
    """Returns the run time of `tfdist-ext --help`."""
    began = time.monotonic()
    subprocess.run([sys.executable, "-m", "tfdist_ext", "--help"], check=True, capture_output=True)
    return time.monotonic() - began


def main() -> None:
    """Prints the median of each latency and its ratio to a reference time."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--repeats", type=int, default=5)
    parser.add_argument("--json", help="file for the results")
    arguments = parser.parse_args()
    results = []
    for case, measure, reference, reference_seconds in (
        ("killed worker", lambda: detection_seconds(signal.SIGKILL), "peer timeout", PEER_TIMEOUT_SECONDS),
        ("stopped worker", lambda: detection_seconds(signal.SIGSTOP), "peer timeout", PEER_TIMEOUT_SECONDS),
        ("--help", help_seconds, "target", HELP_TARGET_SECONDS),
    ):
        seconds = statistics.median(measure() for _ in range(arguments.repeats))
        ratio = seconds / reference_seconds
        print(f"{case}: {seconds:.3f} s, {ratio:.2f} times the {reference} of {reference_seconds:g} s")
        results.append({"case": case, "seconds": seconds, "ratio": ratio})
    if arguments.json:
        write_results(arguments.json, results)


if __name__ == "__main__":
    main()
