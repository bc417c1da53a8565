"""Every program equals its single-device run, and is data-parallel unless it is listed as serial."""

import pytest

from tests.conformance.papers import running
from tests.conformance.papers.catalog import LAYOUTS, PROGRAMS, SERIAL, SYNCHRONOUS_LAYOUTS

pytestmark = pytest.mark.full


@pytest.fixture(scope="module")
def runner():
    with running.runner() as instance:
        yield instance


@pytest.mark.parametrize("layout", LAYOUTS)
@pytest.mark.parametrize("name", PROGRAMS)
def test_equals_one_device(runner, record_property, name, layout):
    expected = runner.reference(name)
    for result in runner.run(name, layout):
        assert "error" not in result, result["traceback"]
        found = result["values"]
        record_property("unchecked", result["unchecked"])
        assert running.difference(found, expected) == ""
        assert "train_step" in result["planned"]
        assert bool(result["serial"]) == (name in SERIAL[layout]), result["serial"]


@pytest.mark.parametrize("layout", SYNCHRONOUS_LAYOUTS)
def test_most_programs_are_data_parallel(layout):
    """The test above holds the table to the observed plans."""
    assert set(SERIAL[layout]) <= PROGRAMS.keys()
    assert len(PROGRAMS.keys() - set(SERIAL[layout])) >= 0.85 * len(PROGRAMS)
