"""Every case equals the single-device run under every kind of strategy.

The quick tier is a pairwise slice: each group of cases under each kind of strategy. The `ci` tier adds the cells
of `IN_CI`, and the `full` tier all remaining pairs of case and layout.
"""

import pytest

from tests.conformance.matrix import elastic
from tests.conformance.matrix.cases import CASES, GROUPS, WORKERS
from tests.synchronous.mirrored import oracle
from tests.synchronous.multi_worker.agreement import assert_identical
from tfdist_ext.testing import WorkerJobError

pytestmark = pytest.mark.processes
KINDS = ("mirrored 2", "workers", "rounds", "one at a time")
IN_CI = {
    ("Adam with global_clipnorm", "workers 2x2"),
    ("mixed precision", "workers"),
    ("GAN", "mirrored 2"),
    ("analyzed: all_gather with offsets", "mirrored 3"),
    ("analyzed: unseeded noise", "rounds"),
    ("BatchNormalization in float32", "tensorflow 2x2"),
}


def cells():
    assert all(layout in (*KINDS, *CASES[name].layouts) for name, layout in IN_CI)
    for cases in GROUPS.values():
        covered = set()
        for name, case in cases.items():
            for layout in dict.fromkeys([*KINDS, *case.layouts]):
                if layout in KINDS and layout not in covered:
                    tier = pytest.mark.quick
                else:
                    tier = pytest.mark.ci if (name, layout) in IN_CI else pytest.mark.full
                covered.add(layout)
                yield pytest.param(name, layout, marks=tier)
        assert covered >= set(KINDS)


@pytest.mark.parametrize(("name", "layout"), list(cells()))
def test_equals_one_device(run, name, layout):
    (expected,) = run(name, "one device")
    results = run(name, layout)
    assert_identical(results)
    oracle.assert_same_run(results[0], expected, CASES[name].tolerance)
    assert bool(results[0]["serial"]) == (layout in CASES[name].serial), results[0]["serial"]


ELASTIC_IN_CI = ("Adam with global_clipnorm",)
UNSUPPORTED_WHEN_ELASTIC = {
    "train_on_batch": "Custom training loops",
    "analyzed: growing vocabulary": "lookup table",
    "boundary: second dataset": "iterator",
}
# The size of an elastic worker's part is not static.
SERIAL_WHEN_ELASTIC = {"boundary: static branch"}


@pytest.mark.parametrize(
    "name",
    [
        pytest.param(name, marks=pytest.mark.ci if name in ELASTIC_IN_CI else pytest.mark.full)
        for name in CASES
        if name not in UNSUPPORTED_WHEN_ELASTIC
    ],
)
def test_equals_one_device_while_elastic_workers_regroup(run, name):
    (expected,) = run(name, "one device")
    _, *results = run(name, elastic.LAYOUT)
    assert_identical(results)
    oracle.assert_same_run(results[0], expected, CASES[name].tolerance)
    is_serial = WORKERS in CASES[name].serial or name in SERIAL_WHEN_ELASTIC
    assert bool(results[0]["serial"]) == is_serial, results[0]["serial"]


@pytest.mark.full
@pytest.mark.parametrize(("name", "words"), UNSUPPORTED_WHEN_ELASTIC.items())
def test_what_elastic_workers_cannot_repeat_is_an_error(run, name, words):
    with pytest.raises(WorkerJobError, match=f"NotImplementedError: .*{words}.* unsupported when elastic"):
        run(name, elastic.LAYOUT)
