"""Finds out whether the chief or the servers limit parameter server training."""

from __future__ import annotations

from tfdist_ext._src.cluster.run_records.analysis.remedies import has_small_variables
from tfdist_ext._src.cluster.run_records.analysis.run import Run

# A queue in front of a resource grows well before the resource is busy all the time.
_BUSY_SHARE = 0.6
_PAUSED_SHARE = 0.2


def bottleneck(run: Run) -> tuple[str, float] | None:
    """Returns a sentence that names the bottleneck and what to set, and the share of the time that it is busy."""
    plans = run.of_kind("updates_planned")
    timed = [record for record in run.of_kind("updates_timed") if plans and record["at"] >= plans[-1]["at"]]
    seconds = sum(record["seconds"] for record in timed)
    if not seconds:
        return None
    plan, rate = plans[-1], sum(record["updates"] for record in timed) / seconds
    cpu, servers, paused = (
        sum(record[name] or 0.0 for record in timed) / seconds
        for name in ("chief_cpu_seconds", "server_seconds", "paused_seconds")
    )
    if not plan["on_servers"] and cpu >= _BUSY_SHARE:
        remedy = (
            "Set `compile(steps_per_execution=25)`, so that the servers run the updates without it."
            if plan["reason"] is None
            else f"`steps_per_execution` would relieve it, but {plan['reason']}."
        )
        text = f"The chief is the bottleneck: it uses {cpu:.0%} of a core for {rate:.0f} updates per second."
        return f"{text} {remedy}", min(1.0, cpu)
    if servers >= _BUSY_SHARE:
        more = "" if has_small_variables(run) else ", or add servers and set `variable_partitioner`"
        return (
            f"The parameter servers are the bottleneck: they schedule and apply {rate:.0f} updates per second in "
            f"{servers:.0%} of the time. Increase the batch size{more}."
        ), servers
    if paused >= _PAUSED_SHARE:
        return (
            f"The chief is the bottleneck: the servers wait {paused:.0%} of the time for its callbacks between "
            f"executions. Set `steps_per_execution` above {plan['steps_per_execution']}."
        ), paused
    return None
