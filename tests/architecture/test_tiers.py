"""The command line and the marks select the intended tests."""

import os
import pathlib
import shutil
import subprocess
import sys

import pytest

ROOT = pathlib.Path(__file__).parents[2]
UNIT = """
import pytest
def test_a(): ...
@pytest.mark.ci
@pytest.mark.parametrize("n", [1, pytest.param(2, marks=pytest.mark.full)])
def test_b(n): ...
"""
MARKED = """
import pytest
pytestmark = pytest.mark.full
@pytest.mark.quick
def test_c(): ...
def test_d(): ...
"""


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        ("", "a c"),
        ("--tier ci", "b[1] e"),
        ("--tier full", "b[2] d"),
        ("tests/unit", "a b[1]"),
        ("tests/test_marked.py::test_d", "d"),
    ],
)
def test_selection(tmp_path, arguments, expected):
    (tmp_path / "tests/unit").mkdir(parents=True)
    for name, text in {
        "unit/test_unit": UNIT,
        "test_marked": MARKED,
        "test_plain": "def test_e(): ...",
    }.items():
        (tmp_path / f"tests/{name}.py").write_text(text)
    for name in ("conftest.py", "pyproject.toml"):
        shutil.copy(ROOT / name, tmp_path)
    output = subprocess.check_output(
        [sys.executable, "-m", "pytest", "--collect-only", "-q", *arguments.split()],
        cwd=tmp_path,
        env={
            **os.environ,
            "PYTHONPATH": str(ROOT),
            "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",
            "PYTEST_ADDOPTS": "",
        },
        text=True,
        timeout=120,
    )
    assert (
        sorted(line.split("::test_")[1] for line in output.splitlines() if "::" in line) == expected.split()
    )
