"""`BoundedStaleness` performs one update per batch by default, and the report suggests the alternatives."""

import pytest

from tests.tools.diagnostics import recorded
from tfdist_ext._src.cluster.run_records.analysis.advice import advice
from tfdist_ext._src.cluster.run_records.analysis.split import split_of
from tfdist_ext.testing import LedgerChaos
from tfdist_ext.update_policies import Asynchronous, BoundedStaleness, Policy

pytestmark = pytest.mark.quick


def update_counts(policy: Policy) -> set[int]:
    """Returns the numbers of updates that 40 batches produce in several random arrival orders."""
    runs = [LedgerChaos(policy, 4, [10] * 4, seed, deaths=False) for seed in range(5)]
    for run in runs:
        run.run_epoch(num_random=300)
    return {run.ledger.version for run in runs}


def test_the_default_is_one_update_per_batch() -> None:
    assert BoundedStaleness(4) == BoundedStaleness(4, late=None) == BoundedStaleness(4, late="wait")
    assert update_counts(BoundedStaleness(4)) == {40}
    assert min(update_counts(BoundedStaleness(4, late="merge"))) < 40


@pytest.mark.parametrize("late", [None, "wait", "merge"])
def test_the_worker_clock_accepts_every_former_default(late: str | None) -> None:
    assert update_counts(BoundedStaleness(4, "worker", late)) == {40}


@pytest.mark.parametrize(
    ("policy", "wait_factor", "expected"),
    [
        (BoundedStaleness(4), 100, True),
        (BoundedStaleness(4), 1, False),
        (BoundedStaleness(0), 100, False),
        (BoundedStaleness(4, late="merge"), 100, False),
        (BoundedStaleness(4, clock="worker"), 100, False),
        (Asynchronous(), 100, False),
    ],
)
def test_the_report_suggests_merge_or_drop_when_waiting_is_costly(
    policy: Policy, wait_factor: int, expected: bool
) -> None:
    run = recorded.pushes(seconds_long=5.0, slow=0, phase="wait", factor=wait_factor, policy=str(policy))
    text = " ".join(one.text for one in advice(run, split_of(run.kind, run.windows), []))
    assert ('late="merge"' in text, 'late="drop"' in text) == (expected, expected)
