"""Trains the click model of `examples/click_ranking` under several update policies, with a slow worker."""

from collections.abc import Sequence
from typing import Any

# tfdist_ext:
import tfdist_ext
from examples.click_ranking.clicks import Clicks
from examples.click_ranking.train import NUM_TEST_ROWS, make_model

BATCH_SIZE = 64
# tfdist_ext: a policy, the arguments of the strategy, or None for one device.
POLICIES = {
    "one device": None,
    "synchronous": tfdist_ext.Synchronous(),
    "backup": tfdist_ext.Synchronous(num_backup_workers=1),
    "backup, requeued": {
        "update_policy": tfdist_ext.Synchronous(num_backup_workers=1),
        "requeue_dropped": True,
    },
    **{
        f"bounded {bound}{name}": tfdist_ext.BoundedStaleness(bound, late=late)
        for late, name in (("merge", ""), ("wait", ", waiting"), ("drop", ", dropping"))
        for bound in (4, 16)
    },
    "asynchronous": tfdist_ext.Asynchronous(),
}


def compare(
    names: Sequence[str], num_batches: int, **options: Any
) -> tfdist_ext.diagnostics.PolicyComparison:
    """Trains under the named policies; `options` are arguments of `compare_policies`."""
    clicks = Clicks()
    # tfdist_ext: starts a cluster in this process, and trains once per policy and seed.
    return tfdist_ext.diagnostics.compare_policies(
        lambda: make_model(clicks.num_users, clicks.num_items),
        # More examples than any policy reads, so that none is seen twice.
        lambda: clicks.train(1000 * num_batches * BATCH_SIZE, BATCH_SIZE),
        {name: POLICIES[name] for name in names},
        validation_data=lambda: clicks.test(NUM_TEST_ROWS, NUM_TEST_ROWS),
        num_batches=num_batches,
        **options,
    )
