"""constraints.txt agrees with setup.py on every supported Python, and is used where it should be."""

import pathlib
import re
import runpy
import sys
import types

import pytest
import yaml
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

ROOT = pathlib.Path(__file__).parents[2]
PYTHONS = re.findall(r"Python :: (3\.\d+)", (ROOT / "setup.py").read_text())
LINES = [line for line in (ROOT / "constraints.txt").read_text().splitlines() if not line.startswith("#")]
# These need an older TensorFlow and an older Keras.
UNCONSTRAINED_EXTRAS = {"tpu", "hub"}


@pytest.fixture
def setup(monkeypatch):
    """Returns the arguments of `setuptools.setup`."""
    arguments = {}
    setuptools = types.SimpleNamespace(setup=arguments.update, find_namespace_packages=dict)
    monkeypatch.setitem(sys.modules, "setuptools", setuptools)
    runpy.run_path(str(ROOT / "setup.py"))
    return arguments


def pins_for(python):
    pins = [
        (pin.name, str(pin.specifier).removeprefix("=="))
        for pin in map(Requirement, LINES)
        if pin.marker is None or pin.marker.evaluate({"python_version": python})
    ]
    assert len(dict(pins)) == len(pins)
    return dict(pins)


def test_the_file_has_only_exact_versions():
    assert len(LINES) > 100
    assert [
        line for line in LINES if not re.fullmatch(r"[a-z0-9-]+==[\w.]+( ; python_version .+)?", line)
    ] == []
    assert "://" not in (ROOT / "constraints.txt").read_text()


@pytest.mark.parametrize("python", PYTHONS)
def test_the_versions_satisfy_setup(setup, python):
    pins, extras = pins_for(python), setup["extras_require"]
    assert pins.keys() == pins_for(PYTHONS[0]).keys()
    for extra in extras.keys() - UNCONSTRAINED_EXTRAS:
        for required in map(Requirement, [*setup["install_requires"], *extras[extra]]):
            version = pins.get(canonicalize_name(required.name))
            is_satisfied = extra != "dev" if version is None else version in required.specifier
            assert is_satisfied, f"{required}: run `python .ci/update_constraints.py`"


def test_every_installation_excludes_the_numpy_that_breaks_tensorflow(setup):
    (numpy,) = [one for one in map(Requirement, setup["install_requires"]) if one.name == "numpy"]
    assert list(numpy.specifier.filter(["1.26.0", "2.5.5", "2.6.0", "3.0.0"])) == ["1.26.0", "2.5.5"]


def test_only_differing_versions_get_a_marker():
    merge = runpy.run_path(str(ROOT / ".ci/update_constraints.py"))["merge"]
    assert merge({"3.11": ["b==1", "a==1"], "3.12": ["a==1", "b==1"], "3.13": ["a==1", "b==2", "c==1"]}) == [
        "a==1",
        'b==1 ; python_version == "3.11" or python_version == "3.12"',
        'b==2 ; python_version == "3.13"',
        "c==1",
    ]


def test_the_readme_installs_the_tested_versions():
    commands = re.findall(r"pip install [^&\n]*", (ROOT / "README.md").read_text())
    assert len(commands) == 2 and all("-c constraints.txt" in command for command in commands)


def test_the_weekly_workflow_installs_the_newest_versions_on_every_python():
    jobs = yaml.safe_load((ROOT / ".github/workflows/full.yml").read_text())["jobs"]
    assert jobs["install"]["strategy"]["matrix"]["python"] == PYTHONS
    for name, job in jobs.items():
        commands = "\n".join(step.get("run", "") for step in job["steps"])
        # The job that lists the shards needs no package.
        assert (name == "plan" or re.search(r'pip"? install', commands)) and "constraints" not in commands
