"""What would make a run faster, and by how much? Pure.

Each gain is what the recorded times allow if that one thing were mended and all else stayed: an upper bound.
"""

from __future__ import annotations

import dataclasses
import re
import statistics
import time

from tfdist_ext._src.cluster.run_records.analysis import remedies
from tfdist_ext._src.cluster.run_records.analysis.bottleneck import bottleneck
from tfdist_ext._src.cluster.run_records.analysis.host_links import host_links
from tfdist_ext._src.cluster.run_records.analysis.run import Run
from tfdist_ext._src.cluster.run_records.analysis.split import TimeSplit
from tfdist_ext._src.cluster.run_records.analysis.straggler import Straggler
from tfdist_ext._src.cluster.run_records.recording.windows import AFTERWARDS

# Of the time of a step; below that there is nothing to say.
_WORTH_A_WORD = 0.1
_MOST_TIMES = 20
_INSTEAD_OF_WAITING = (
    'Use a larger staleness bound, `late="merge"` (fewer optimizer updates) '
    'or `late="drop"` (discards late gradients).'
)


@dataclasses.dataclass(frozen=True)
class Advice:
    """One thing to do.

    Attributes:
        text: What is so, and what helps, in a sentence or two.
        gain: Part of the time of a step that it would save, at most.
    """

    text: str
    gain: float


def advice(run: Run, split: TimeSplit, slow: list[Straggler]) -> list[Advice]:
    """Returns what to do, the largest gain first.

    Args:
        run: The run.
        split: Its mean steps.
        slow: Its stragglers.
    """
    found = [_for_straggler(run, one) for one in slow]
    if not slow:  # The leader alone cannot tell a straggler from the cost of communication.
        found += [Advice(one["text"], one["share"]) for one in run.of_kind("slowdown_found")[:1]]
    if split.tasks:
        found += _for_all(run, split, {one.phase for one in slow})
        if run.kind == "pushes" and _waits_at_bound(run):
            found += _for_staleness_bound(run)
    return sorted((one for one in found if one.gain >= _WORTH_A_WORD / 2), key=lambda one: -one.gain)


def _for_straggler(run: Run, one: Straggler) -> Advice:
    for link in host_links(run) if one.phase == "network" else ():
        if one.task in link.workers and link.bytes_per_second:
            text = (
                f"The network link of {link} is {one.factor:.1f} times as slow as the others: it {link.usage}. "
                "Check its network interface and other traffic on it, or leave the host out."
            )
            return Advice(text, _gain(run, one))
    what = {
        "input": "waited for its data",
        "compute": "computed",
        "apply": "applied updates",
        "between": "ran callbacks between steps",
        "network": "transferred data",
    }[one.phase]
    # A phase that takes the others no time at all has no factor worth a number.
    times = (
        f" {one.factor:.1f} times as long as the others"
        if one.factor < _MOST_TIMES
        else ", and the others did not"
    )
    times += " per example" * (one.share < 1 and one.factor < _MOST_TIMES) + " at times" * one.is_intermittent
    until = "on" if one.is_persistent else f"to {_clock(one.until)}"
    cost = f"which cost {one.lost_seconds:.1f} s, {one.lost_share:.0%} of that time"
    return Advice(
        f"{one.task} {what}{times} from {_clock(one.since)} {until}, {cost}. {_remedy(run, one)}",
        _gain(run, one),
    )


def _clock(seconds: float) -> str:
    return time.strftime("%H:%M:%S", time.localtime(seconds))


def _remedy(run: Run, one: Straggler) -> str:
    if one.phase == "input":
        return remedies.for_input_of_straggler(run)
    plans = [plan for plan in run.of_kind("step_planned") if plan["method"] == "train_step"]
    if run.kind == "steps" and one.phase == "compute" and plans and not plans[-1]["data_parallel"]:
        return f"One replica computes the whole batch, because {plans[-1]['reason']}."
    if one.phase == "between":
        return "Move its logging and other work from batch callbacks to the end of the epoch."
    if one.phase == "network":
        if remedies.is_on_one_host(run):
            return remedies.for_slow_worker(run)
        return "Check for other traffic on its network link, or replace the machine."
    if one.share < 1:
        return f"It got {one.share:.0%} of an even share. {remedies.for_slow_worker(run)}"
    if run.kind == "steps":
        helps = (
            "ParameterServerStrategy with `Synchronous(num_backup_workers=1)` continues without the slowest"
        )
        return f"{remedies.for_slow_worker(run)} {helps}." if one.is_persistent else f"{helps} each time."
    policy, remedy = str(run.about.get("policy", "")), remedies.for_slow_worker(run)
    alternative = remedy[0].lower() + remedy[1:]
    if policy.startswith("Asynchronous"):
        return f"It blocks no other worker, but its gradients are staler. {remedy}"
    if re.search(r"num_backup_workers=[1-9]", policy):
        return f"Raise `num_backup_workers` if steps still wait for it, or {alternative}"
    if policy.startswith("Synchronous"):
        return "A backup worker (`Synchronous(num_backup_workers=1)`) lets steps continue without it."
    if _waits_at_bound(run):
        return f"{_INSTEAD_OF_WAITING} Or {alternative}"
    return f"Raise the staleness bound, or {alternative}"


def _waits_at_bound(run: Run) -> bool:
    """Returns whether workers wait at a staleness bound that another value of `late` would relieve."""
    policy = str(run.about.get("policy", ""))
    return "clock='version', late='wait'" in policy and not re.search(r"max_staleness=(0|inf),", policy)


def _for_staleness_bound(run: Run) -> list[Advice]:
    """Returns advice if workers are idle for longer than applying the updates explains."""
    windows = [record["seconds"] for records in run.windows.values() for record in records]
    total = sum(
        value for seconds in windows for phase, value in seconds.items() if phase not in AFTERWARDS[run.kind]
    )
    idle = sum(seconds.get("wait", 0.0) for seconds in windows) / total if total else 0.0
    gain = idle - _share_of_updates(run)
    text = f"Workers wait at the staleness bound {gain:.0%} of the time. {_INSTEAD_OF_WAITING}"
    return [Advice(text, gain)] if gain >= _WORTH_A_WORD else []


def _gain(run: Run, one: Straggler) -> float:
    """Returns what part of the time a step would save: everybody waits for the slowest, or nobody does."""
    waits = run.kind == "steps" or str(run.about.get("policy", "")).startswith("Synchronous")
    return one.lost_share if waits else one.lost_share / len(run.windows)


def _for_all(run: Run, split: TimeSplit, named: set[str]) -> list[Advice]:
    def share(*phases: str) -> float:
        # The median: the first step of an epoch opens the data, and is no reason to read them in another way.
        parts = []
        for records in run.windows.values():
            for record in records:
                seconds = {p: s for p, s in record["seconds"].items() if p not in AFTERWARDS[run.kind]}
                total = sum(seconds.values())
                parts.append(sum(seconds.get(phase, 0.0) for phase in phases) / total if total else 0.0)
        return statistics.median(parts)

    found = []
    if (waits := share("input")) >= _WORTH_A_WORD and "input" not in named:
        text = f"Workers wait for data {waits:.0%} of the time. {remedies.for_input(run)}"
        found.append(Advice(text, waits))
    network = share("communication") if run.kind == "steps" else share("pull", "push")
    if network >= _WORTH_A_WORD and run.of_kind("pipeline_timed"):
        text = (
            f"Pipeline stages wait for each other {network:.0%} of the time. Increase `num_micro_batches`, or pass "
            "`stages` to move blocks off the stage with the longest passes in the trace."
        )
        found.append(Advice(text, network))
    elif network >= _WORTH_A_WORD and not named:
        found += _for_communication(run, network)
    if run.kind == "pushes" and share("wait") >= _WORTH_A_WORD and (limit := bottleneck(run)) is not None:
        found.append(Advice(limit[0], min(share("wait"), limit[1])))
    elif run.kind == "pushes" and (waits := min(share("wait"), _share_of_updates(run))) >= _WORTH_A_WORD:
        text = (
            f"Updates are applied {_share_of_updates(run):.0%} of the time, and workers wait for that. Larger batches "
            "need fewer updates"
        )
        text += (
            "."
            if remedies.has_small_variables(run)
            else "; more servers speed up updates of large variables."
        )
        found.append(Advice(text, waits))
    between = statistics.median(
        one.between_seconds / (sum(one.seconds.values()) + one.between_seconds)
        for one in split.tasks.values()
    )
    if between >= _WORTH_A_WORD and "between" not in named:
        found.append(
            Advice(
                f"{between:.0%} of the time is spent between steps, in the training loop and its callbacks. "
                + remedies.for_callbacks(run),
                between,
            )
        )
    return found


def _for_communication(run: Run, share: float) -> list[Advice]:
    """Returns advice for steps that wait for communication for a share of the time."""
    waits, links = f"Steps wait for communication {share:.0%} of the time", host_links(run)
    links.sort(key=lambda link: -(link.busy_share or 0.0))
    if link := next((link for link in links if link.is_busy), None):
        text = (
            f"{waits}, and the network is the limit: {link} {link.usage}. {remedies.for_busy_link(run, link)}"
        )
        return [Advice(text, min(share, link.busy_share or 0.0))]
    if links and all(link.is_idle for link in links):
        detail = (
            f"The links are mostly idle, so a faster network would save at most {links[0].busy_share:.0%}."
        )
    else:
        detail = remedies.for_traffic(run)
    text = f"{waits}. Larger batches need less of it per example. {detail}"
    return [Advice(text.rstrip(), share)] if detail or not run.of_kind("slowdown_found") else []


def _share_of_updates(run: Run) -> float:
    """Returns for what part of a run with parameter servers some update was being applied."""
    applying = [
        record["seconds"]["apply"] / record["count"] for some in run.windows.values() for record in some
    ]
    return min(1.0, run.num_updates * statistics.median(applying) / max(run.ended - run.began, 1e-9))
