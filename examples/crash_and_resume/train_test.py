"""The job that is killed ends with the bits of the one that is not, and has seen each row as often."""

import concurrent.futures

import pytest

from examples.crash_and_resume import compare

pytestmark = pytest.mark.usefixtures("preloaded_python")


@pytest.mark.quick
def test_killed_and_the_same_bits(tmp_path, monkeypatch):
    monkeypatch.chdir(compare.__file__.rsplit("/examples/", 1)[0])
    # Neither knows of the other, and a worker that starts keeps one core busy.
    with concurrent.futures.ThreadPoolExecutor() as threads:
        jobs = [
            threads.submit(compare.results, 2, str(tmp_path / name), kills)
            for name, kills in [("whole", None), ("killed", "70")]
        ]
        (whole, other), killed = (job.result() for job in jobs)
    assert killed == [whole, other] and whole == other
    # Three epochs, each of which has all rows.
    assert "after 135 steps" in whole and "each example seen 3 times" in whole


@pytest.mark.full
def test_elastic_workers_continue_and_equal_one_process(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(compare.__file__.rsplit("/examples/", 1)[0])
    assert compare.elastic_difference(str(tmp_path), "30") < compare.ELASTIC_TOLERANCE
    output = capsys.readouterr().out
    assert "worker:2 left. Training continues on 2 of the workers" in output
    assert "[worker:0] each example seen 3 times" in output.partition("three elastic workers")[2]
