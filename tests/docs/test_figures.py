"""The generator of the pictures runs, and the diagrams in `docs/images` have the labels that it draws."""

import re
import subprocess
import sys

import pytest

from tests.docs.figures import NAMES, run_report
from tests.docs.pages import ROOT

pytestmark = [pytest.mark.processes, pytest.mark.full]


def labels(diagram):
    """Returns the texts of an SVG file. Unlike their outlines, they are the same in every version of Matplotlib."""
    return re.findall(r"<!-- (.*?) -->", diagram.read_text(encoding="utf-8"))


def test_the_generator_writes_every_picture(tmp_path):
    assert {path.name for path in (ROOT / "docs/images").iterdir()} >= set(NAMES)
    names = [name for name in NAMES if run_report.BROWSER or name != "run-report.png"]
    command = [sys.executable, "-m", "tests.docs.figures", "--output", tmp_path, "--only", *names]
    subprocess.run(command, cwd=ROOT, check=True, timeout=900)
    sizes = {path.name: path.stat().st_size for path in tmp_path.iterdir()}
    assert sizes.keys() == set(names) and all(10_000 < size < 150_000 for size in sizes.values()), sizes
    for drawn in tmp_path.glob("*.svg"):
        stored = labels(ROOT / "docs/images" / drawn.name)
        assert stored and stored == labels(drawn), f"Run `python -m tests.docs.figures --only {drawn.name}`."
