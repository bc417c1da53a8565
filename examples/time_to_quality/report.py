"""Summarizes the results as a table and a plot."""

import statistics

import matplotlib

matplotlib.use("Agg")
import matplotlib.pyplot as plt

COLOURS = {
    "synchronous": "#0072B2",
    "backup": "#E69F00",
    "backup, requeued": "#CC79A7",
    "bounded 4": "#009E73",
    "bounded 16": "#004D38",
    "bounded 4, waiting": "#56B4E9",
    "bounded 16, waiting": "#1F4E79",
    "bounded 4, dropping": "#999999",
    "bounded 16, dropping": "#333333",
    "asynchronous": "#D55E00",
}


def first_at(curve: list, target: float) -> tuple[float, int] | None:
    """Returns seconds and steps of the first look at which a log-loss was reached, or None.

    Args:
        curve: `(seconds, steps, log_loss)` for each look.
        target: Log-loss.
    """
    return next(((seconds, steps) for seconds, steps, loss in curve if loss <= target), None)


def largest_rise(curve: list) -> float:
    """Returns by how much the log-loss was ever above an earlier one.

    Args:
        curve: `(seconds, steps, log_loss)` for each look.
    """
    lowest, rise = float("inf"), 0.0
    for _, _, loss in curve:
        lowest = min(lowest, loss)
        rise = max(rise, loss - lowest)
    return rise


def by_policy(results: dict) -> dict[str, list[dict]]:
    """Returns the runs of each policy, one for each seed."""
    runs: dict[str, list[dict]] = {}
    for run in results["runs"]:
        runs.setdefault(run["policy"], []).append(run)
    return runs


def table(results: dict) -> str:
    """Returns a Markdown table with a line for each policy: medians, and from the least to the most of several runs.

    Args:
        results: What `main` writes to results.json.
    """
    header = [
        "policy",
        "seconds to target",
        "total seconds",
        "total updates",
        "final log-loss",
        "largest rise",
        "staleness p50 / p95 / max",
        "applied from the slow worker",
        "dropped",
    ]
    lines = [_line(header), "|---" * len(header) + "|"]
    for policy, runs in by_policy(results).items():
        reached = [first_at(run["curve"], results["target"]) for run in runs]
        last = [run["curve"][-1] for run in runs]
        totals, slow = [run["statistics"]["total"] for run in runs], [_slow(run) for run in runs]
        ages = " / ".join(
            str(max(total[name] for total in totals)) for name in ("age_p50", "age_p95", "age_max")
        )
        lines.append(
            _line(
                [
                    policy,
                    "not always"
                    if None in reached
                    else _spread([one[0] for one in reached if one], "{:.1f}"),
                    _spread([seconds for seconds, _, _ in last], "{:.1f}"),
                    _spread([steps for _, steps, _ in last], "{:.0f}"),
                    _spread([loss for _, _, loss in last], "{:.4f}"),
                    _spread([largest_rise(run["curve"]) for run in runs], "{:.4f}"),
                    ages,
                    f"{_spread([one['applied'] for one in slow], '{:.0f}')} of {max(t['applied'] for t in totals)}",
                    _spread([total["dropped"] for total in totals], "{:.0f}"),
                ]
            )
        )
    return "\n".join(lines)


def _spread(values: list, shown: str) -> str:
    """Returns the median, and the least and the most where they differ."""
    least, middle, most = (shown.format(one) for one in (min(values), statistics.median(values), max(values)))
    return middle if least == most else f"{middle} ({least} to {most})"


def _line(cells) -> str:
    return f"| {' | '.join(str(cell) for cell in cells)} |"


def _slow(run: dict) -> dict:
    """Returns the statistics of the last worker; JSON has made texts of their numbers."""
    return run["statistics"]["workers"][max(run["statistics"]["workers"], key=int)]


def plot(results: dict, path) -> None:
    """Draws log-loss over seconds, staleness, and what became of the work.

    Args:
        results: What `main` writes to results.json.
        path: Where the PNG goes.
    """
    runs = [runs[0] for runs in by_policy(results).values()]
    figure = plt.figure(figsize=(10, 11), layout="constrained")
    above, below = figure.subfigures(2, 1, height_ratios=[1.1, 1])
    _draw_curves(above.subplots(), results)
    left, right = below.subfigures(1, 2)
    _draw_staleness(left.subplots(len(runs), 1, sharex=True, squeeze=False)[:, 0], runs)
    left.supylabel("share of the applied pushes", fontsize="medium")
    _draw_work(right.subplots(), runs)
    figure.savefig(path, dpi=80)
    plt.close(figure)


def _draw_curves(axes, results: dict) -> None:
    for run in results["runs"]:
        seconds, _, losses = zip(*run["curve"], strict=True)
        is_first = run["seed"] == 1
        label = run["policy"] if is_first else None
        axes.plot(
            seconds, losses, color=COLOURS[run["policy"]], label=label, linewidth=1.8 if is_first else 0.6
        )
    axes.axhline(results["target"], color="black", linewidth=0.8, linestyle="--", label="target")
    axes.axhline(
        results["one_device"], color="black", linewidth=0.8, linestyle=":", label="one device, at the end"
    )
    axes.set_xscale("symlog", linthresh=2, subs=range(2, 10))
    axes.set_xlim(0)
    ticks = [tick for tick in (0, 1, 2, 5, 10, 20, 50, 100, 200) if tick <= axes.get_xlim()[1]]
    axes.set_xticks(ticks, [str(tick) for tick in ticks])
    axes.set_xlabel("seconds since the first step (logarithmic from 2)")
    axes.set_ylabel("log-loss of held-out examples (nats)")
    axes.set_title("Time to quality with one slow worker")
    axes.grid(alpha=0.3)
    axes.legend(frameon=False)


def _draw_staleness(all_axes, runs: list) -> None:
    for axes, run in zip(all_axes, runs, strict=True):
        ages = {int(age): count for age, count in run["statistics"]["total"]["ages"].items()}
        applied = sum(ages.values())
        shares = [count / applied for count in ages.values()]
        axes.bar(list(ages), shares, color=COLOURS[run["policy"]], width=0.9)
        axes.set_yscale("log")
        axes.set_ylim(5e-4, 50)  # Room for the name above the bars.
        axes.set_yticks([1e-3, 1e-1], ["0.1 %", "10 %"])
        axes.minorticks_off()
        axes.text(0.98, 0.92, run["policy"], transform=axes.transAxes, ha="right", va="top")
    all_axes[0].set_title("Staleness of applied pushes")
    all_axes[-1].set_xlabel("staleness (updates)")


def _draw_work(axes, runs: list) -> None:
    for row, run in enumerate(reversed(runs)):
        total, slow = run["statistics"]["total"], _slow(run)
        parts = [
            (total["applied"] - slow["applied"], "applied, of the other workers", "#56B4E9"),
            (slow["applied"], "applied, of the slow worker", "#0072B2"),
            (total["dropped"], "dropped", "#D55E00"),
        ]
        start = 0
        for count, label, colour in parts:
            axes.barh(row, count, left=start, color=colour, label=label if row == 0 else None)
            start += count
        axes.text(
            start, row, f" {slow['applied']} slow, {total['dropped']} dropped", va="center", fontsize="small"
        )
    axes.set_yticks(range(len(runs)), [run["policy"] for run in reversed(runs)])
    axes.set_xlim(0, 1.75 * max(run["statistics"]["total"]["dispatched"] for run in runs))
    axes.set_xlabel("pushes")
    axes.set_title("Applied and dropped pushes")
    axes.legend(frameon=False, fontsize="small", loc="upper center", bbox_to_anchor=(0.5, -0.2))
