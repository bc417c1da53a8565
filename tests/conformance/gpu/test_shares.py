"""GPU workers with uneven shares equal one GPU."""

from unittest import mock

import pytest

from tests.synchronous.multi_worker import test_shares
from tfdist_ext._src.data.replicas.divisions import LiveShares

pytestmark = [pytest.mark.processes, pytest.mark.gpu, pytest.mark.full]
CASES = [["arrays", "stateful", {}], ["preprocessed", "plain", {}]]


def train(is_distributed, options):
    """Returns each case's results, and the different shares that its inputs have had."""
    seen, original = set(), LiveShares.weights

    def weights(live):
        seen.add(live.shares.weights)
        return original(live)

    with mock.patch.object(LiveShares, "weights", weights):
        results = test_shares.train_with_random_shares(CASES, is_distributed, options)
    return [[values, [list(one) for one in seen | set(used)]] for values, used in results]


@pytest.mark.parametrize(
    "options", [{"shares": [3, 1, 2]}, {"shares": "auto", "all_reduce": "ring"}], ids=["fixed", "auto"]
)
def test_uneven_shares_equal_one_gpu(emulated_gpus, options):
    (expected,) = emulated_gpus.call(train, is_distributed=False, options={}, gpus_per_worker=1)
    results = emulated_gpus.call(
        train,
        is_distributed=True,
        options=options,
        num_workers=test_shares.NUM_WORKERS,
        gpus_per_worker=1,
        timeout_seconds=900,
    )
    for result in results:
        for case, (actual, shares), (wanted, _) in zip(CASES, result, expected, strict=True):
            test_shares.assert_close(actual, wanted, case)
            assert len(shares) >= 3 if options["shares"] == "auto" else shares == [options["shares"]]
