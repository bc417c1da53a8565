"""The table of outcomes on a real Slurm with two nodes."""

import re

import pytest

from tests.tools.launch.engines import slurm_cluster
from tests.tools.launch.outcomes import table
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


class SlurmJob(table.Job):
    def __init__(self, folder, slurm, capsys):
        super().__init__(folder)
        self._slurm, self._capsys = slurm, capsys

    def submit(self, flags, max_restarts, command):
        limits = ["--max-restarts", str(max_restarts), "--grace-seconds", "20"]
        assert manifest.main(["slurm", *flags, *limits, "--", *command]) == 0
        script = self.folder / "job.sh"
        script.write_text(self._capsys.readouterr().out)
        asked = self._slurm.run(
            "sbatch", "--parsable", "--nodes=2", f"--output={self.folder / 'log'}", str(script)
        )
        assert asked.returncode == 0, asked.stderr
        self._id = asked.stdout.strip()

    def has_succeeded(self):
        state = re.search(r"JobState=(\w+)", self._slurm.run("scontrol", "show", "job", self._id).stdout)[1]
        return {"COMPLETED": True, "FAILED": False}.get(state)

    def log(self):
        return (self.folder / "log").read_text()

    def close(self):
        self._slurm.run("scancel", "--quiet", self._id)


@pytest.fixture(scope="module")
def slurm():
    with slurm_cluster.SlurmCluster() as cluster:
        yield cluster


# Elastic jobs are unsupported on Slurm.
@pytest.mark.parametrize("row", [row for row in table.ROWS if row.kind != "elastic"], ids=str)
def test_outcome(row, slurm, tmp_path, capsys, record_property):
    record_property("seconds", table.check(row, SlurmJob(tmp_path, slurm, capsys)))
