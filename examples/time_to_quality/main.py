"""Time to quality: `python -m examples.time_to_quality.main --workers 4 --slow-worker 10x --plot plot.png`."""

import argparse
import dataclasses
import json
import pathlib
import statistics

from examples.click_ranking import clicks
from examples.click_ranking.train import MARGIN, NUM_TEST_ROWS
from examples.time_to_quality import own_process, report, train

FORMER_POLICY_NAMES = {"bounded": "bounded 16, waiting", "bounded, late dropped": "bounded 16, dropping"}


def main():
    """Parses the flags, trains under each policy, and reports."""
    policies = [name for name, arguments in train.POLICIES.items() if arguments is not None]
    parser = argparse.ArgumentParser("python -m examples.time_to_quality.main", description=__doc__)
    parser.add_argument("--workers", type=int, default=4, help="workers; the last one is slow")
    parser.add_argument("--slow-worker", default="10x", metavar="FACTORx", help="how many times slower it is")
    parser.add_argument("--delay-ms", type=float, default=50.0, help="minimum step time of every worker")
    parser.add_argument(
        "--pushes", "--sets", type=int, default=936, help="batches of 64 examples that each policy applies"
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
        type=lambda name: FORMER_POLICY_NAMES.get(name, name),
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
    flags = parser.parse_args()
    job = train.Job(
        num_workers=flags.workers,
        num_pushes=flags.pushes,
        delay_seconds=flags.delay_ms / 1000,
        slow_factor=float(flags.slow_worker.removesuffix("x")),
        measure_every_seconds=flags.measure_every,
    )
    alone = _runs("one device", job, flags.seeds)
    one_device = [run["curve"][-1][-1] for run in alone]
    results = {
        "job": dataclasses.asdict(job),
        "one_device": statistics.median(one_device),
        "one_device_spread": max(one_device) - min(one_device),
        "best_log_loss": clicks.Clicks().best_log_loss(NUM_TEST_ROWS),
        "target": statistics.median(one_device) + MARGIN if flags.target is None else flags.target,
        "runs": [],
    }
    for policy in flags.policies:
        print(f"Training: {policy}", flush=True)
        results["runs"] += _runs(policy, job, flags.seeds if policy.startswith("bounded") else 1)
        flags.json.write_text(json.dumps(results, indent=1))
    print(
        f"One device {results['one_device']:.4f}, {results['one_device_spread']:.4f} between its best and worst of "
        f"{flags.seeds} runs; best reachable {results['best_log_loss']:.4f}, target {results['target']:.4f}"
    )
    print(report.table(results))
    if flags.plot is not None:
        report.plot(results, flags.plot)


def _runs(policy: str, job: train.Job, number: int) -> list[dict]:
    """Trains from other first weights each time."""
    jobs = [dataclasses.replace(job, seed=seed) for seed in range(1, number + 1)]
    return [own_process.train_in_own_process([policy], one)[0] for one in jobs]


if __name__ == "__main__":
    main()
