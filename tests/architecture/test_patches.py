"""What is replaced in TensorFlow and Keras is what one table says, and fits the installed release."""

import json
import pathlib
import subprocess
import sys

import pytest

from tfdist_ext import errors
from tfdist_ext._src.base.compat import patches
from tfdist_ext._src.tools.launch.checks import patches_report

pytestmark = pytest.mark.processes
HERE = pathlib.Path(__file__).parent
GOLDEN = HERE / "replaced_functions.txt"
# They override what the table says is replaced in all subclasses.
OWN_APPLY = {("LossScaleOptimizer", "apply"), ("MultiOptimizer", "apply")}


def test_the_table_is_what_is_replaced_and_nothing_else(preloaded_python):
    """Found by comparing all classes and modules before and after every kind of strategy was made."""
    program = [sys.executable, str(HERE / "patches_program.py")]
    run = subprocess.run(program, capture_output=True, text=True, timeout=120)
    assert run.returncode == 0, run.stderr[-2000:]
    replaced, listed = ({tuple(pair) for pair in pairs} for pairs in json.loads(run.stdout.splitlines()[-1]))
    assert replaced == listed | OWN_APPLY


def test_the_table_is_the_one_that_was_reviewed():
    """A change of it belongs into the change that needs it: `tfdist-ext doctor --patches` prints it."""
    table, problems = patches_report.lines()
    # Keras 3.15 calls the trainer by a longer name.
    assert "\n".join(table).replace("TensorFlowTrainer", "Trainer") + "\n" == GOLDEN.read_text()
    assert problems == []


class Changed:
    """Stands for a class of a later release."""

    def call(self, inputs, other):
        """Takes one argument more."""


def test_a_changed_function_is_an_error_that_names_it_and_the_releases_that_work(monkeypatch):
    patch = patches.Patch(Changed, "call", "self, inputs", "a reason")
    monkeypatch.setitem(patches._ENTRIES, (id(Changed), "call"), patch)
    with pytest.raises(errors.UnsupportedReleaseError, match=r"takes \(self, inputs, other\).*Keras>=3\.15"):
        patches.replace(Changed, "call", lambda original: original)


@pytest.mark.parametrize(
    ("takes", "found", "fits"),
    [
        ("self, x", ["self", "x"], True),
        ("self, x", ["self", "x", "y"], False),
        ("self, x, ...", ["self", "x", "y"], True),
        ("self, ..., y, ...", ["self", "a", "b", "y"], True),
        ("self, ..., y, ...", ["self", "a", "b"], False),
        ("...", [], True),
    ],
)
def test_three_dots_stand_for_any_parameters(takes, found, fits):
    assert patches._fits(takes.split(", "), found) == fits
