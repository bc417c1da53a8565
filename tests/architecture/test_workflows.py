"""The weekly workflow and CONTRIBUTING.md list the areas of `.ci/full`."""

import pathlib
import re

import yaml

ROOT = pathlib.Path(__file__).parents[2]
AREAS = re.search(r"(?m)^all=\((.+)\)$", (ROOT / ".ci/full").read_text())[1].split()


def test_the_weekly_workflow_runs_every_area():
    workflow = yaml.safe_load((ROOT / ".github/workflows/full.yml").read_text())
    assert workflow["jobs"]["full"]["strategy"]["matrix"]["area"] == AREAS


def test_every_area_is_documented():
    table = (ROOT / "CONTRIBUTING.md").read_text().split("| Area | Contents |")[1].split("\n\n")[0]
    assert re.findall(r"(?m)^\| `(\w+)` \|", table) == AREAS
