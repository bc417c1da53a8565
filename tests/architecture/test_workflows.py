"""The weekly workflow and CONTRIBUTING.md cover all of `.ci/full`, and the pins follow setup.py."""

import json
import pathlib
import re
import subprocess

import pytest
import yaml

from tests.support import shards

pytestmark = pytest.mark.processes
ROOT = pathlib.Path(__file__).parents[2]


def test_the_weekly_workflow_runs_every_shard():
    jobs = yaml.safe_load((ROOT / ".github/workflows/full.yml").read_text())["jobs"]
    assert ".ci/full --json" in jobs["plan"]["steps"][-1]["run"]
    assert jobs["full"]["strategy"]["matrix"] == {"include": "${{ fromJSON(needs.plan.outputs.shards) }}"}
    listed = json.loads(subprocess.check_output([ROOT / ".ci/full", "--json"], timeout=120))
    assert listed == [{"shard": one.name, "area": one.area} for one in shards.plan(shards.load())]
    assert set(re.findall(r"matrix\.area [=!]= '(\w+)'", str(jobs))) <= set(shards.AREAS)


def test_every_area_is_documented():
    table = (ROOT / "CONTRIBUTING.md").read_text().split("| Area | Contents |")[1].split("\n\n")[0]
    assert re.findall(r"(?m)^\| `(\w+)` \|", table) == list(shards.AREAS)


def test_the_weekly_workflow_pins_the_bounds_of_setup():
    setup = (ROOT / "setup.py").read_text()
    workflow = yaml.safe_load((ROOT / ".github/workflows/full.yml").read_text())
    oldest, newest = workflow["jobs"]["versions"]["strategy"]["matrix"]["include"]
    pythons = re.findall(r"Python :: (3\.\d+)", setup)
    assert (oldest["python"], newest["python"]) == (pythons[0], pythons[-1])
    assert f'python_requires=">={pythons[0]}"' in setup
    for name in ("tensorflow", "keras", "pyarrow"):
        # The last match, because the `hub` extra has its own range of Keras.
        low, major, minor = re.findall(rf'"{name}>=([\d.]+)(?:,<(\d+)\.(\d+))?"', setup)[-1]
        assert f"{name}=={low}.0" in oldest["pins"].split()
        assert (f"{name}=={major}.{int(minor) - 1}.*" if major else name) in newest["pins"].split()
