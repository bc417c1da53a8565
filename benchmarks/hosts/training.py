"""Times training beside PyTorch: the sleeping model beside DDP, and the ranking model beside TorchRec."""

from __future__ import annotations

import argparse
import pathlib
import statistics
import sys
from collections.abc import Mapping, Sequence

from benchmarks.hosts import model, network
from benchmarks.hosts.network import Link, Shape
from benchmarks.scaling.tasks import Task
from benchmarks.scaling.workloads import WARMUP_STEPS, WORKLOADS

_OURS, _DDP, _TUNED, _LIMIT = "tfdist_ext", "DDP", "DDP, best bucket size", "Limit of the link"
_COLORS = {_LIMIT: "#999999", _OURS: "#0b5cad", _TUNED: "#e8923a", _DDP: "#b3541e"}
_MOST_STEPS, _ROUND_SECONDS = 8, 2.0

# The scaling efficiency of each contestant: its step alone, over its step on the hosts.
_Efficiencies = dict[tuple[Shape, Link], dict[str, float]]


def _take_turns(
    cluster: network.Cluster, jobs: Mapping[str, Sequence[Task]], steps: int, rounds: int
) -> tuple[dict[str, float], dict[str, float]]:
    """Returns the median seconds of each job's step, and the bytes that its busiest host sends in one."""
    results = [{name: cluster.measure(tasks, steps) for name, tasks in jobs.items()} for _ in range(rounds)]
    seconds = {name: statistics.median(one[name]["seconds"] for one in results) for name in jobs}
    return seconds, {
        name: results[-1][name]["link_bytes"] / (steps + min(steps, WARMUP_STEPS)) for name in jobs
    }


def _start(cluster: network.Cluster, python: str | None, buckets: Sequence[float]) -> dict[str, list[Task]]:
    jobs = {_OURS: cluster.start(sys.executable, "hosts.keras_task")}
    for size in (0, *buckets) if python else ():
        jobs[f"{size:g} MB" if size else _DDP] = cluster.start(
            str(python), "hosts.torch_task", cluster.folder, str(size)
        )
    return jobs


def _num_steps(seconds: float) -> int:
    return max(2, min(_MOST_STEPS, round(_ROUND_SECONDS / seconds)))


def _shortest_step(alone: float, link_seconds: float) -> float:
    """Returns the step if each layer's gradient left as soon as it exists, and took only its time on the link."""
    layer = link_seconds / model.DEPTH
    return alone + max(layer, link_seconds - (model.DEPTH - 1) * model.BACKWARD_SECONDS)


def compare_with_ddp(options: argparse.Namespace) -> None:
    """Prints a row for each shape and link. A ratio divides each framework's step by its step alone."""
    for cluster, _, _ in network.clusters([Shape(1)], [Link(0)]):
        alone, _ = _take_turns(
            cluster, _start(cluster, options.torch_python, ()), _MOST_STEPS, options.rounds
        )
    print("Step alone: " + ", ".join(f"{name} {1e3 * seconds:.0f} ms" for name, seconds in alone.items()))
    print(
        "\n| hosts | link | limit, ms | ours, ms | DDP, ms (ratio) | best bucket size | bytes over the minimum |"
    )
    print("|---" * 7 + "|")
    efficiencies: _Efficiencies = {}
    for cluster, shape, links in network.clusters(options.shapes, options.links):
        jobs = _start(cluster, options.torch_python, options.ddp_buckets)
        least_bytes = 2 * (shape.num_hosts - 1) / shape.num_hosts * model.GRADIENT_BYTES
        for link in links:
            cluster.limit(link)
            limit = _shortest_step(alone[_OURS], link.seconds_for(least_bytes))
            seconds, sent = _take_turns(cluster, jobs, _num_steps(limit), options.rounds)
            row = efficiencies[shape, link] = {
                _LIMIT: alone[_OURS] / limit,
                _OURS: alone[_OURS] / seconds[_OURS],
            }
            cells = [str(shape), str(link), f"{1e3 * limit:.0f}", f"{1e3 * seconds[_OURS]:.0f}", "", ""]
            if options.torch_python:
                best = min(set(jobs) - {_OURS}, key=seconds.__getitem__)
                row |= {_DDP: alone[_DDP] / seconds[_DDP], _TUNED: alone[_DDP] / seconds[best]}
                cells[-2] = f"{1e3 * seconds[_DDP]:.0f} ({row[_OURS] / row[_DDP]:.2f})"
                cells[-1] = f"{best}: {1e3 * seconds[best]:.0f} ({row[_OURS] / row[_TUNED]:.2f})"
            cells.append(" / ".join(f"{sent[name] / least_bytes:.2f}" for name in alone))
            print(f"| {' | '.join(cells)} |", flush=True)
    if options.plot:
        _plot(efficiencies, options.plot)


def compare_with_unmatched(options: argparse.Namespace) -> None:
    """Prints a row for each workload, shape and link: the defaults beside `match_single_device=False` and `FILE`."""
    from benchmarks.scaling.keras_task import write_images  # The other parts do not wait for TensorFlow.

    print("| hosts | link | workload | default, ms | not matching, ms | ratio of throughput |")
    print("|---" * 6 + "|")
    for name in ("conv", "embedding", "tokens", "records"):
        for cluster, shape, links in network.clusters(options.shapes, options.links):
            write_images(cluster.folder)
            jobs = {
                kind: cluster.start(sys.executable, "scaling.keras_task", name, kind, cluster.folder)
                for kind in ("synchronous", "unmatched")
            }
            for link in links:
                cluster.limit(link)
                # A paused job decodes ahead, which would decide a short round.
                steps = 100 if name == "records" else _MOST_STEPS
                default, other = _take_turns(cluster, jobs, steps, options.rounds)[0].values()
                cells = f"{1e3 * default:.0f} | {1e3 * other:.0f} | {other / default:.2f}"
                print(f"| {shape} | {link} | {WORKLOADS[name].title} | {cells} |", flush=True)


def compare_with_torchrec(options: argparse.Namespace) -> None:
    """Prints a row for each shape and link."""
    print("| hosts | link | ours: step, ms; MB sent by a host | TorchRec | ratio of throughput |")
    print("|---" * 5 + "|")
    for cluster, shape, links in network.clusters(options.shapes, options.links):
        jobs = {
            _OURS: cluster.start(
                sys.executable, "scaling.keras_task", "ranking", "collection", cluster.folder
            )
        }
        if python := options.torch_python:
            jobs["TorchRec"] = cluster.start(
                python, "scaling.torch_task", "ranking", "torchrec", cluster.folder
            )
        for link in links:
            cluster.limit(link)
            seconds, sent = _take_turns(cluster, jobs, _MOST_STEPS, options.rounds)
            cells = [f"{1e3 * seconds[name]:.0f}; {sent[name] / 1e6:.2f}" for name in jobs]
            cells += [f"{seconds['TorchRec'] / seconds[_OURS]:.2f}"] if python else ["", ""]
            print(f"| {shape} | {link} | {' | '.join(cells)} |", flush=True)


def _plot(efficiencies: _Efficiencies, path: str) -> None:
    """Draws a panel for each link, with the shapes that have one worker per host."""
    from matplotlib.figure import Figure

    links = list(dict.fromkeys(link for _, link in efficiencies))
    figure = Figure(figsize=(3.6 * len(links), 3.6), layout="constrained")
    panels = figure.subplots(1, len(links), sharey=True, squeeze=False)[0]
    for axes, link in zip(panels, links, strict=True):
        rows = {s.num_hosts: row for (s, one), row in efficiencies.items() if one == link and s.per_host == 1}
        for name, color in _COLORS.items():
            points = [(1, 1.0), *((count, row[name]) for count, row in sorted(rows.items()) if name in row)]
            if len(points) > 1:
                axes.plot(
                    *zip(*points, strict=True), "--" if name == _LIMIT else "o-", color=color, label=name
                )
        axes.set(title=str(link), xlabel="Hosts", xscale="log", ylim=(0, 1.05))
        axes.set_xticks([1, *rows], map(str, [1, *rows]))
        axes.minorticks_off()
        axes.spines[["top", "right"]].set_visible(False)
    panels[0].set_ylabel("Step on one host / step on all")
    panels[0].legend(loc="lower left", frameon=False)
    figure.savefig(path, dpi=100)


def compare_second_copy(options: argparse.Namespace) -> None:
    """Prints the step of the sleeping model with frequent checkpoints, without and with a copy on a second host."""
    print(
        "| hosts | link | state | one disk, ms | with the copy, ms (ratio) | more MB per save | copied checkpoints |"
    )
    print("|---" * 7 + "|")
    for cluster, shape, links in network.clusters(options.shapes, options.links):
        for layout in ("replicated", "sharded"):
            folders = {kind: pathlib.Path(cluster.folder, layout, kind) for kind in ("alone", "copy")}
            jobs = {
                kind: cluster.start(sys.executable, "hosts.keras_task", str(folder), layout, kind)
                for kind, folder in folders.items()
            }
            for link in links:
                cluster.limit(link)
                seconds, sent = _take_turns(cluster, jobs, 2 * model.SAVE_STEPS, options.rounds)
                more = (sent["copy"] - sent["alone"]) * model.SAVE_STEPS / 1e6
                copied = len(list(folders["copy"].glob("worker:[1-9]*/checkpoint-*")))
                print(
                    f"| {shape} | {link} | {layout} | {1e3 * seconds['alone']:.0f} | {1e3 * seconds['copy']:.0f} "
                    f"({seconds['copy'] / seconds['alone']:.2f}) | {more:.1f} | {copied} |",
                    flush=True,
                )
