"""The weekly workflow and CONTRIBUTING.md list the areas of `.ci/full`, and its pins follow setup.py."""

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
