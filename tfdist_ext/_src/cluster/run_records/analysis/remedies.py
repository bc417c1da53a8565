"""Selects the remedies that apply to a job. Those that need a fact are omitted unless it holds for every `fit`."""

from __future__ import annotations

from collections.abc import Callable

from tfdist_ext._src.cluster.run_records.analysis.host_links import HostLink, layouts
from tfdist_ext._src.cluster.run_records.analysis.run import Run
from tfdist_ext._src.cluster.run_records.recording.windows import Record

# Below this size, the time of a transfer or an update is mostly latency.
_LARGE_BYTES = 1 << 20
# A step sends the dense variables at most three times. Traffic beyond twice that is mostly something else.
_MOST_DENSE_COPIES = 6
_STEPS_PER_EXECUTION = 16
_FOR_INPUT = {
    "arrays": "The arrays are in memory, so this is mostly a fixed cost per batch. Increase the batch size.",
    "dataset": (
        "Pass `num_parallel_calls=tf.data.AUTOTUNE` to any `map` or `interleave`, `cache` costly results that fit "
        "in memory, and end with `prefetch`. If the pipeline does little work, increase the batch size."
    ),
    "py_dataset": "Increase `workers` of the `PyDataset`, or make its `__getitem__` faster.",
    "generator": "A generator runs on one thread. Replace it with `tf.data`, or a `PyDataset` with `workers`.",
}
_SHARD_FILES = (
    "Every worker reads all files. If reading is the limit, set the dataset's `auto_shard_policy` to `FILE`, which "
    "changes the order of examples."
)
_TRAFFIC_OPTIONS = {
    "transfer_dtype": '`transfer_dtype="bfloat16"`',
    "compression": "`compression=tfdist_ext.TopK(fraction=0.01)`",
}


def _holds(run: Run, condition: Callable[[Record], bool]) -> bool:
    fits = run.of_kind("fit_described")
    return bool(fits) and all(map(condition, fits))


def is_on_one_host(run: Run) -> bool:
    """Returns whether all workers share a host. Host names decide only where the workers have not described that."""
    if known := layouts(run):
        return all(len(layout) == 1 for layout in known)
    hosts = {one["task"]: one.get("host") for one in run.processes if one["task"] in run.windows}
    num_workers = run.about.get("tasks", {}).get("worker", 0)
    return len(hosts) >= max(2, num_workers) and len(set(hosts.values())) == 1


def has_small_variables(run: Run) -> bool:
    """Returns whether the variables are known to be too small for more servers to help."""
    return _holds(run, lambda fit: fit["variable_bytes"] < _LARGE_BYTES)


def for_input(run: Run) -> str:
    """Returns the remedy for slow input."""
    kinds = {fit["input"] for fit in run.of_kind("fit_described")}
    general = "Prepare batches in parallel and ahead of the step, or increase the batch size if they need little work."
    remedy = _FOR_INPUT.get(kinds.pop(), general) if len(kinds) == 1 else general
    return f"{remedy} {_SHARD_FILES}" if _holds(run, lambda fit: fit.get("rereads_files", False)) else remedy


def for_input_of_straggler(run: Run) -> str:
    """Returns the remedy for input that is slow on one worker."""
    if _holds(run, lambda fit: fit["input"] == "arrays"):
        return for_slow_worker(run)
    return "Check whether its data source is slower, or its examples take longer to prepare."


def for_busy_link(run: Run, link: HostLink) -> str:
    """Returns the remedies for a link that limits the job.

    Gradient accumulation is not among them, because the workers sum the gradients of every batch.
    """
    if not _holds(run, lambda fit: (link.bytes_per_step or 0) <= _MOST_DENSE_COPIES * fit["dense_bytes"]):
        return "Most of that grows with the batch, as embedding rows do. Use a faster network, or one host."
    return (
        "Use a larger batch per worker, which sends no more per step; fewer hosts with more workers each, because a "
        f"host sends its gradients once for all of them; or a faster network. {for_traffic(run, 'The')}"
    ).rstrip()


def for_traffic(run: Run, start: str = "If bandwidth is the limit, the") -> str:
    """Returns a sentence about lossy transfer if bandwidth may limit the job, or else an empty string."""
    if is_on_one_host(run) or not _holds(run, lambda fit: fit["dense_bytes"] >= _LARGE_BYTES):
        return ""
    fits = run.of_kind("fit_described")
    options = [
        text for name, text in _TRAFFIC_OPTIONS.items() if all(name in f["traffic_options"] for f in fits)
    ]
    if not options:
        return ""
    return f"{start} strategy's {' or '.join(options)} sends less, but changes results."


def for_callbacks(run: Run) -> str:
    """Returns the remedy for time between steps."""
    if _holds(run, lambda fit: fit["steps_per_execution"] < _STEPS_PER_EXECUTION):
        return f"`compile(steps_per_execution={_STEPS_PER_EXECUTION})` runs them less often."
    return "Move work from batch callbacks to the end of the epoch."


def for_slow_worker(run: Run) -> str:
    """Returns the remedy for a worker that is always slow."""
    return "Check what else uses its cores or GPU." if is_on_one_host(run) else "Replace the machine."
