"""Interrupted programs end bit for bit like plain Keras, whatever `fit` reads."""

import pytest

from tests.scripts import resumable_programs as programs

IN_CI = (programs.arrays, programs.py_dataset)


@pytest.mark.parametrize(
    "program", [pytest.param(one, marks=() if one in IN_CI else pytest.mark.full) for one in programs.INPUTS]
)
def test_a_script_resumes_within_and_between_epochs(program, tmp_path):
    programs.check(program, tmp_path, [4, 4, 6])
