"""The table of outcomes under `tfdist-ext run --hosts`."""

import pathlib

import pytest

from tests.support import ssh_lab
from tests.tools.launch.outcomes import table, test_launcher

pytestmark = [
    pytest.mark.processes,
    pytest.mark.lab,
    pytest.mark.ssh,
    pytest.mark.full,
    pytest.mark.skipif(ssh_lab.why_not() is not None, reason=f"{ssh_lab.why_not()}"),
]


class SshJob(test_launcher.LauncherJob):
    def __init__(self, folder, lab):
        super().__init__(folder)
        self._lab = lab

    def start(self, arguments, log):
        hosts = ["--hosts", "one,two", "--directory", str(pathlib.Path(__file__).parents[4])]
        return self._lab.start("desk", ["tfdist-ext", "run", *hosts, *arguments], stdout=log, stderr=log)


@pytest.mark.parametrize("row", table.ROWS, ids=str)
def test_outcome(row, tmp_path, record_property):
    with ssh_lab.SshLab(["desk", "one", "two"]) as lab:
        record_property("seconds", table.check(row, SshJob(tmp_path, lab)))
