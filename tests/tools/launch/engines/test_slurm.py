"""The batch script of `manifest slurm` on a real Slurm: a job that is killed, or told to go, loses nothing."""

import os
import pathlib
import sys
import time

import pytest

from examples.crash_and_resume import compare
from tests.tools.launch.engines import slurm_cluster
from tfdist_ext._src.tools.launch.commands import manifest

WHY_NOT = slurm_cluster.why_not()
pytestmark = [
    pytest.mark.processes,
    pytest.mark.lab,
    pytest.mark.slurm,
    pytest.mark.full,
    pytest.mark.usefixtures("preloaded_python"),
    pytest.mark.skipif(WHY_NOT is not None, reason=str(WHY_NOT)),
]
DEADLINE_SECONDS = 240.0


@pytest.fixture(scope="module")
def slurm():
    """Slurm with two nodes."""
    with slurm_cluster.SlurmCluster() as cluster:
        yield cluster


@pytest.fixture(scope="module")
def whole(tmp_path_factory):
    """What a worker says at the end of a job that nobody has stopped."""
    said, _ = compare.results(2, str(tmp_path_factory.mktemp("whole")))
    return said


@pytest.fixture
def submit(slurm, tmp_path, monkeypatch, capsys):
    """Submits the example that says which bits it ended with; returns its number and the file that it writes to."""
    monkeypatch.setenv("PATH", f"{pathlib.Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}")
    monkeypatch.setenv("TF_NUM_INTRAOP_THREADS", "1")

    def call(*flags):
        command = [
            "python",
            "-m",
            "examples.crash_and_resume.main",
            "--directory",
            str(tmp_path / "run"),
            *flags,
        ]
        capsys.readouterr()
        assert manifest.main(["slurm", "--workers", "2", "--", *command]) == 0
        script, written = tmp_path / "job.sh", tmp_path / "written"
        script.write_text(capsys.readouterr().out)
        asked = slurm.run("sbatch", "--parsable", "--nodes=2", f"--output={written}", str(script))
        assert asked.returncode == 0, asked.stderr
        return asked.stdout.strip(), written

    return call


def wait_until(condition, written, slurm):
    deadline = time.monotonic() + DEADLINE_SECONDS
    while not condition():
        if time.monotonic() > deadline:
            raise AssertionError((written.read_text() if written.exists() else "") + slurm.logs())
        time.sleep(0.2)


def last_words(slurm, job, written):
    """Waits for the end of a job; returns what its two workers said, if they said the same."""
    wait_until(lambda: not slurm.run("squeue", "--noheader", f"--jobs={job}").stdout.strip(), written, slurm)
    text = written.read_text()
    said = [line for line in text.splitlines() if line.startswith(("weights", "each example"))]
    assert len(said) == 4, text
    return "".join(f"{line} " for line in dict.fromkeys(said))


def test_a_job_that_is_killed_in_mid_epoch_ends_with_the_same_bits(slurm, submit, whole):
    job, written = submit("--kill-at-steps", "70")
    assert last_words(slurm, job, written) == whole
    assert "attempt 1 of 4 ended with exit code" in written.read_text()


def test_a_job_that_is_told_to_go_saves_and_comes_back(slurm, submit, whole, tmp_path):
    losses = tmp_path / "losses"
    job, written = submit("--losses", str(losses))
    wait_until(lambda: losses.exists() and len(losses.read_text().splitlines()) >= 70, written, slurm)
    # What `--signal=TERM@120` does when the time is nearly over.
    assert slurm.run("scancel", "--signal=TERM", job).returncode == 0
    assert last_words(slurm, job, written) == whole
    # Nobody has failed.
    assert "attempt" not in written.read_text()


def test_only_the_workers_of_parameter_servers_get_gpus(slurm, tmp_path, capsys):
    program = (
        "import os, socket, tfdist_ext.cluster as c; s = c.from_slurm(); "
        "print(s.task, s.address.split(':')[0], socket.gethostname(), os.getenv('CUDA_VISIBLE_DEVICES'))"
    )
    flags = ["--workers", "2", "--ps", "2", "--gpus", "1", "--", sys.executable, "-c", program]
    assert manifest.main(["slurm", "--heterogeneous", *flags]) == 0
    script, written = tmp_path / "job.sh", tmp_path / "written"
    # The first component's host then follows the workers' in Slurm's lists.
    placed = "#SBATCH --nodelist=host1\n#SBATCH hetjob"
    script.write_text(capsys.readouterr().out.replace("#SBATCH hetjob", placed))
    done = slurm.run("sbatch", "--wait", f"--output={written}", str(script))
    assert done.returncode == 0, done.stderr + slurm.logs()
    assert sorted(written.read_text().splitlines()) == [
        "chief:0 host1 host1 None",
        "ps:0 host1 host1 None",
        "ps:1 host1 host1 None",
        "worker:0 host0 host0 0",
        "worker:1 host0 host0 1",
    ]
