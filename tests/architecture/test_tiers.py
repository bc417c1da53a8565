"""The command line and the marks select the intended tests."""

import os
import pathlib
import shutil
import subprocess
import sys

import pytest

pytestmark = pytest.mark.processes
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
PLAIN = """
import pytest
def test_e(): ...
@pytest.mark.ci_cases("1")
@pytest.mark.parametrize("n", [1, 2, pytest.param(3, marks=pytest.mark.quick)])
def test_f(n): ...
"""


def collect(root, files, *arguments):
    (root / "tests/architecture").mkdir(parents=True)
    for name, text in files.items():
        (root / f"tests/{name}.py").write_text(text)
    for name in ("conftest.py", "pyproject.toml"):
        shutil.copy(ROOT / name, root)
    return subprocess.run(
        [sys.executable, "-m", "pytest", "--collect-only", "-q", *arguments],
        cwd=root,
        env={
            **os.environ,
            "PYTHONPATH": str(ROOT),
            "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",
            "PYTEST_ADDOPTS": "",
        },
        capture_output=True,
        text=True,
        timeout=120,
    )


def names_in(done):
    assert done.returncode == 0, done.stdout + done.stderr
    return [line.split("::test_")[1] for line in done.stdout.splitlines() if "::" in line]


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        ("", "a c f[3]"),
        ("--tier ci", "b[1] e f[1]"),
        ("--tier full", "b[2] d f[2]"),
        ("tests/architecture", "a b[1]"),
        ("tests/test_marked.py::test_d tests/test_plain.py::test_f[2]", "d f[2]"),
    ],
)
def test_selection(tmp_path, arguments, expected):
    files = {"architecture/test_unit": UNIT, "test_marked": MARKED, "test_plain": PLAIN}
    assert sorted(names_in(collect(tmp_path, files, *arguments.split()))) == expected.split()


def test_a_renamed_case_does_not_leave_the_ci_tier_unnoticed(tmp_path):
    done = collect(tmp_path, {"test_plain": PLAIN.replace("[1, ", "[4, ")})
    assert done.returncode == pytest.ExitCode.USAGE_ERROR and "test_plain.py::test_f[1]" in done.stderr


@pytest.mark.ci
def test_the_parts_have_every_selected_test_once(tmp_path):
    many = "import pytest\n@pytest.mark.parametrize('n', range(20))\ndef test_a(n): ..."
    files = {"test_many": many, "test_marked": MARKED}
    first, second = (names_in(collect(tmp_path / i, files, "--tier=ci", f"--part={i}/2")) for i in "12")
    assert first and second and sorted(first + second) == sorted(f"a[{n}]" for n in range(20))
