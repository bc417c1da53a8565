"""The benchmarks on several hosts, at toy size. They pin the bytes on the links, and no upper bound on a time."""

import re

import pytest

from benchmarks.hosts import __main__ as hosts
from benchmarks.hosts import network, uneven_workload
from tests.support import ssh_lab

pytestmark = [
    pytest.mark.processes,
    pytest.mark.lab,
    pytest.mark.ssh,
    pytest.mark.full,
    pytest.mark.skipif(ssh_lab.why_not() is not None, reason=f"{ssh_lab.why_not()}"),
]


def rows_of(capsys, arguments):
    hosts.main([*arguments.split(), "--rounds", "1"])
    lines = re.findall(r"^\| (\d+ hosts.*) \|$", capsys.readouterr().out, re.MULTILINE)
    return [[cell.strip() for cell in line.split("|")] for line in lines]


def test_each_number_of_hosts_has_times_and_ratios(capsys):
    hosts.main(["--parts", "start", "--shapes", "2", "12", "--rounds", "1"])
    counts = re.findall(r"^\| (\d+)(?: \| [\d.]+ \([\d.]+x\)){4} \|$", capsys.readouterr().out, re.MULTILINE)
    assert counts == ["2", "12"]


def test_an_all_reduce_sends_the_least_bytes_over_real_links(capsys):
    rows = rows_of(capsys, "--parts sums --shapes 2x4 4x4 --links 500 --kilobytes 8192")
    assert [row[0] for row in rows] == ["2 hosts of 4", "4 hosts of 4"]
    assert all(1 <= float(row[6]) <= 1.05 for row in rows), rows


@pytest.mark.skipif(network.why_no_delay() is not None, reason=f"{network.why_no_delay()}")
def test_every_algorithm_waits_for_a_delayed_link(capsys):
    (row,) = rows_of(capsys, "--parts algorithms --shapes 3 --links 100+20 --kilobytes 1")
    assert len(row) == 8 and min(map(float, row[3:])) >= 15


def test_training_sends_the_gradients_once_per_host(capsys, tmp_path):
    plot = tmp_path / "plot.png"
    rows = rows_of(capsys, f"--parts training --shapes 2 2x2 --links 500 --plot {plot}")
    assert len(rows) == 2 and all(0.95 <= float(row[-1]) <= 1.05 for row in rows), rows
    assert plot.read_bytes().startswith(b"\x89PNG")


def test_the_ranking_model_trains_on_two_hosts(capsys):
    (row,) = rows_of(capsys, "--parts ranking --shapes 2 --links 500")
    assert 2 < float(row[2].partition(";")[2]) < 3


def test_a_second_copy_of_replicated_state_sends_no_variables(capsys):
    replicated, sharded = rows_of(capsys, "--parts copy --links 1000")
    assert abs(float(replicated[5])) < 3 < float(sharded[5]) and int(replicated[6]) and int(sharded[6])


def test_the_defaults_are_compared_on_each_workload(capsys):
    rows = rows_of(capsys, "--parts defaults --links 1000")
    assert len({row[2] for row in rows}) == 4 and all(float(row[-1]) > 0 for row in rows)


def test_uneven_hosts_train_the_same_model(capsys):
    hosts.main(["--parts", "uneven", "--rounds", "1"])
    said = capsys.readouterr().out
    assert re.findall(r"^\| ([a-z ]+) \| \d+ \| \d+ \|", said, re.MULTILINE) == list(
        uneven_workload.SLOWDOWNS
    )
    assert float(re.search(r"the loss is ([\d.]+) times", said)[1]) == pytest.approx(1, abs=1e-5)
