"""Draws the pictures of the documentation. `run-report.png` needs Chromium or Chrome."""

import argparse
import importlib
import pathlib

from tests.docs.figures import NAMES
from tests.docs.pages import ROOT

parser = argparse.ArgumentParser("python -m tests.docs.figures", description=__doc__)
parser.add_argument("--only", nargs="+", choices=NAMES, default=NAMES)
parser.add_argument("--output", type=pathlib.Path, default=ROOT / "docs/images")
flags = parser.parse_args()
for name in filter(flags.only.__contains__, NAMES):
    path = flags.output / name
    importlib.import_module(f"tests.docs.figures.{path.stem.replace('-', '_')}").write(path)
