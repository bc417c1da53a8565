"""Time to quality: `python -m examples.time_to_quality.main --workers 4 --slow-worker 10x --plot plot.png`."""

import argparse
import dataclasses
import json
import pathlib
import statistics

from examples.click_ranking import clicks
from examples.click_ranking.train import MARGIN, NUM_TEST_ROWS
from examples.time_to_quality import train
from tfdist_ext.diagnostics import PolicyComparison


def main():
    """Parses the flags, trains under each policy, and reports."""
    policies = [name for name, arguments in train.POLICIES.items() if arguments is not None]
    parser = argparse.ArgumentParser("python -m examples.time_to_quality.main", description=__doc__)
    parser.add_argument("--workers", type=int, default=4, help="workers; the last one is slow")
    parser.add_argument("--slow-worker", default="10x", metavar="FACTORx", help="how many times slower it is")
    parser.add_argument("--delay-ms", type=float, default=50.0, help="simulated time of a batch")
    parser.add_argument(
        "--pushes", type=int, default=936, help="batches of 64 examples that each policy applies"
    )
    parser.add_argument("--measure-every", type=float, default=0.5, help="seconds between evaluations")
    parser.add_argument(
        "--seeds",
        type=int,
        default=5,
        help="runs of each bounded policy and of one device; the others have one",
    )
    parser.add_argument(
        "--policies",
        nargs="+",
        choices=policies,
        default=policies,
        metavar="POLICY",
        help=f"some of: {', '.join(map(repr, policies))}; all if not given",
    )
    parser.add_argument(
        "--target", type=float, help=f"target log-loss (default: the final single-device loss + {MARGIN})"
    )
    parser.add_argument(
        "--json",
        type=pathlib.Path,
        default=pathlib.Path("results.json"),
        help="where to write the results (%(default)s)",
    )
    parser.add_argument("--plot", type=pathlib.Path, help="where to write a PNG")
    parser.add_argument(
        "--train",
        choices=policies,
        metavar="POLICY",
        help="train under one policy, in a job of `tfdist-ext run`",
    )
    flags = parser.parse_args()
    if flags.train:
        print(f"Test log-loss {train.fit(flags.train, flags.pushes):.4f}")
        return
    options = {
        "num_workers": flags.workers,
        "step_seconds": flags.delay_ms / 1000,
        "straggler_factor": float(flags.slow_worker.removesuffix("x")),
        "evaluate_every_seconds": flags.measure_every,
    }
    names = ["one device", *flags.policies]
    runs = train.compare(names, flags.pushes, **options).runs
    if flags.seeds > 1:
        repeated = [name for name in names if name.startswith(("one device", "bounded"))]
        runs += train.compare(repeated, flags.pushes, seeds=range(2, flags.seeds + 1), **options).runs
    comparison = PolicyComparison(runs)
    one_device = statistics.median(run.curve[-1].loss for run in comparison.by_label()["one device"])
    target = one_device + MARGIN if flags.target is None else flags.target
    flags.json.write_text(json.dumps({"target": target, **dataclasses.asdict(comparison)}, indent=1))
    print(
        f"Target log-loss {target:.4f}; a perfect model has {clicks.Clicks().best_log_loss(NUM_TEST_ROWS):.4f}."
    )
    print(comparison.table(target), comparison.summary(target), sep="\n\n")
    if flags.plot is not None:
        comparison.plot(target).savefig(flags.plot, dpi=80)


if __name__ == "__main__":
    main()
