"""The table of outcomes under `tfdist-ext run`."""

import subprocess
import sys

import pytest

from tests.tools.launch.outcomes import table

pytestmark = [pytest.mark.processes, pytest.mark.usefixtures("preloaded_python")]


class LauncherJob(table.Job):
    def submit(self, flags, max_restarts, command):
        # Without any restarts, the launcher leaves a preemption to its caller.
        budgets = ["--max-restarts", str(max(1, max_restarts)), "--worker-restarts", str(max_restarts)]
        with (self.folder / "log").open("wb") as log:
            self._process = self.start([*flags, *budgets, "--", *command], log)

    def start(self, arguments, log):
        launcher = [sys.executable, "-m", "tfdist_ext", "run"]
        return subprocess.Popen([*launcher, *arguments], stdout=log, stderr=log)

    def has_succeeded(self):
        return None if self._process.poll() is None else self._process.returncode == 0

    def log(self):
        return (self.folder / "log").read_text()

    def close(self):
        self._process.terminate()
        self._process.wait(table.DEADLINE_SECONDS)


@pytest.mark.full
@pytest.mark.parametrize("row", table.ROWS, ids=str)
def test_outcome(row, tmp_path, record_property):
    record_property("seconds", table.check(row, LauncherJob(tmp_path)))
