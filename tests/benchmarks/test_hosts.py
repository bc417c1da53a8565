"""The benchmark of starting on many hosts, at toy size."""

import re

import pytest

from benchmarks import hosts
from tfdist_ext.testing import ssh_lab

pytestmark = [
    pytest.mark.full,
    pytest.mark.skipif(ssh_lab.why_not() is not None, reason=f"{ssh_lab.why_not()}"),
]


def test_each_number_of_hosts_has_times_and_ratios(capsys):
    hosts.main(["--hosts", "2", "12", "--rounds", "1"])
    counts = re.findall(r"^\| (\d+)(?: \| [\d.]+ \([\d.]+x\)){3} \|$", capsys.readouterr().out, re.MULTILINE)
    assert counts == ["2", "12"]
