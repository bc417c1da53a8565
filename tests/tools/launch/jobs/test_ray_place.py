"""The parts of the Ray launcher that need no running Ray; `.ci/full ray` covers whole jobs."""

import contextlib
import os
import sys

import pytest
from ray import cloudpickle

from tfdist_ext._src.tools.launch.jobs.ray_place import Place
from tfdist_ext.launch import ray as ray_launcher

pytestmark = pytest.mark.processes


def run_task(place, function, *arguments):
    """Returns the exit code and the lines of standard error."""
    place.start("worker:0", {"GREETING": "hello"}, cloudpickle.dumps((function, arguments)))
    lines = []
    for _ in range(120):  # Each call waits for up to a second.
        _, errors, code = place.follow()
        lines += errors
        if code is not None:
            return code, lines
    raise TimeoutError(lines)


def test_a_task_returns_its_result_and_a_failed_restart_does_not_keep_it():
    with contextlib.closing(Place()) as place:
        assert run_task(place, os.getenv, "GREETING")[0] == 0
        assert cloudpickle.loads(place.result()) == "hello"
        code, lines = run_task(place, sys.exit, "no data")
        assert (code, lines[-1], place.result()) == (1, "no data", b"")


def test_an_invalid_job_is_rejected_before_ray_starts(monkeypatch):
    monkeypatch.setattr("ray.init", lambda: pytest.fail("Ray was started"))
    with pytest.raises(ValueError, match="worker"):
        ray_launcher.run(print, workers=-1)
    for elastic in ("2:4", (3, 2), (1.0, 2)):
        with pytest.raises(ValueError, match="`elastic` must be"):
            ray_launcher.run(print, elastic=elastic)
