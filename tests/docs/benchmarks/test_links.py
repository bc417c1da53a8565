"""The benchmark of encrypted and 16-bit transfer, at toy size."""

import re

import pytest

from benchmarks import links
from tfdist_ext.testing import lab

pytestmark = [
    pytest.mark.processes,
    pytest.mark.lab,
    pytest.mark.full,
    pytest.mark.skipif(lab.why_not() is not None, reason=f"{lab.why_not()}"),
]


def test_every_variant_has_times_and_ratios(capsys):
    links.main(["--megabytes", "0.5", "--rounds", "1"])
    variants = re.findall(r"^\| (\w+)(?: \| [\d.]+){4} \|$", capsys.readouterr().out, re.MULTILINE)
    assert variants == ["plain", "encrypted", "float32", "bfloat16", "float16"]
