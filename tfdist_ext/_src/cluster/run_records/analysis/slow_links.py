"""Whose network is slow, where workers step together? Pure.

Everybody stands still for the slowest link, so that the time of a step names nobody. Messages do: each says when it
left.
"""

from __future__ import annotations

import collections
import statistics

from tfdist_ext._src.cluster.run_records.analysis.host_links import host_links
from tfdist_ext._src.cluster.run_records.analysis.run import Run
from tfdist_ext._src.cluster.run_records.analysis.straggler import Straggler

# How many times as long a byte must take, and how many messages must say so: a busy machine answers late as well.
_SLOW = 2.0
_FEWEST_MESSAGES = 20
# What steps must lose to the network for it to matter.
_LEAST_SHARE = 0.05


def slow_senders(run: Run) -> list[Straggler]:
    """Returns the workers whose messages take far longer for each byte than those of the others.

    On several hosts, the first worker of a host stands for its link. The times of single peers cannot be compared
    there, because only some messages use a link, and share it.
    """
    links = host_links(run)
    if len(links) > 1:
        seconds_a_byte = {
            link.workers[0]: 1 / link.bytes_per_second for link in links if link.bytes_per_second
        }
    else:
        seconds_a_byte = _seconds_a_byte(run)
    stood_still = _share_of_communication(run)
    found = []
    for task, own in seconds_a_byte.items():
        others = [value for other, value in seconds_a_byte.items() if other != task]
        if not others or own < _SLOW * statistics.median(others):
            continue
        factor = own / statistics.median(others)
        lost_share = stood_still * (1 - 1 / factor)
        if lost_share >= _LEAST_SHARE:
            lost = lost_share * (run.ended - run.began)
            found.append(Straggler(task, "network", factor, run.began, run.ended, True, lost, lost_share))
    if len(links) <= 1:
        return found
    slow = {host: one for one in found for host, link in enumerate(links) if link.workers[0] == one.task}
    # A host that sends only to slow ones looks slow itself.
    return [
        one
        for host, one in slow.items()
        if links[host].is_busy and not slow.keys() >= set(links[host].receivers)
    ]


def _seconds_a_byte(run: Run) -> dict[str, float]:
    """Returns for each sender how long a byte of its long messages is on its way."""
    seconds: dict[str, float] = collections.defaultdict(float)
    num_bytes: dict[str, int] = collections.defaultdict(int)
    messages: dict[str, int] = collections.defaultdict(int)
    for link in run.others.get("link_timed", []):
        source = link["source"]
        seconds[source] += link["seconds"]
        num_bytes[source] += link["num_bytes"]
        messages[source] += link["num_messages"]
    return {
        source: seconds[source] / num_bytes[source]
        for source in seconds
        if messages[source] >= _FEWEST_MESSAGES and num_bytes[source]
    }


def _share_of_communication(run: Run) -> float:
    """Returns which part of its time the worker stood still for others that did so least."""
    shares = []
    for records in run.windows.values():
        total = sum(sum(record["seconds"].values()) for record in records)
        shares.append(sum(record["seconds"]["communication"] for record in records) / total if total else 0.0)
    return min(shares, default=0.0)
