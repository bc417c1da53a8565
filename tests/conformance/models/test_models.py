"""Every program equals its single-device run, and is data-parallel where expected."""

import importlib.util

import pytest

from tests.conformance.models import comparison, running
from tests.conformance.models.catalog import LAYOUTS, PROGRAMS
from tests.synchronous.multi_worker.agreement import assert_identical

pytestmark = pytest.mark.packages
CI = (("vae", "rounds"),)


def cells(names, ci=()):
    for name in names:
        is_missing = PROGRAMS[name].module == "transformers" and not importlib.util.find_spec("keras_hub")
        skip = pytest.mark.skipif(is_missing, reason="Needs keras-hub; run `.ci/full models`.")
        for layout in LAYOUTS:
            yield pytest.param(
                name, layout, marks=[skip, pytest.mark.ci if (name, layout) in ci else pytest.mark.full]
            )


@pytest.fixture(scope="module")
def run():
    with running.runner() as function:
        yield function


def assert_planned(result, name, layout):
    assert "train_step" in result["planned"]
    assert bool(result["serial"]) == (layout in PROGRAMS[name].serial), result["serial"]


@pytest.mark.parametrize(("name", "layout"), list(cells(PROGRAMS, CI)))
def test_equals_one_device(run, record_property, name, layout):
    (expected,), results = run(name, "one device"), run(name, layout)
    record_property("data_parallel", not results[0]["serial"])
    record_property("unchecked", results[0]["unchecked"])
    assert_identical(results)
    comparison.assert_equal_runs(results[0], expected)
    record_property("equal", True)
    assert_planned(results[0], name, layout)
