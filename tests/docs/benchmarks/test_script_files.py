"""The benchmark of a script's files runs at a small size."""

import pytest

from benchmarks import script_files

pytestmark = pytest.mark.processes


@pytest.mark.full
def test_every_phase_is_timed(preloaded_python):
    times = script_files.measure(["-m", "tfdist_ext", "train"], 20)
    assert len(times) == 6 and min(times.values()) > 0
