"""Follows a launcher's output, and writes scripts that know their task."""

import subprocess
import textwrap
import threading
import time

from tests.tools.launch.commands.test_run import PREAMBLE

DEADLINE_SECONDS = 400
OUTPUT = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
# Stays for longer than any deadline, with a child.
STAYS = """
import subprocess
child = subprocess.Popen(["sleep", "900"])
print("pids", os.getpid(), child.pid)
for _ in range(15):
    stay()
"""


def write_script(path, body):
    path.write_text(PREAMBLE + textwrap.dedent(body))


def wait_until(condition, describe=str):
    deadline = time.monotonic() + DEADLINE_SECONDS
    while not condition():
        assert time.monotonic() < deadline, describe()
        time.sleep(0.05)


class Job:
    """A running launcher, which was started with `OUTPUT`."""

    def __init__(self, process):
        self.process, self.lines = process, []
        self._reader = threading.Thread(target=self._read, daemon=True)
        self._reader.start()

    def _read(self):
        with self.process.stdout as stream:
            for line in stream:
                self.lines.append(line.rstrip("\n"))

    @property
    def text(self):
        return "\n".join(self.lines)

    def until(self, text, count=1):
        wait_until(lambda: self.text.count(text) >= count or not self._reader.is_alive(), lambda: self.text)
        assert self.text.count(text) >= count, self.text

    def pids(self, num_tasks):
        """Returns the processes of tasks that run `STAYS`."""
        self.until("] pids ", num_tasks)
        return [int(pid) for line in self.lines if "] pids " in line for pid in line.split()[-2:]]

    def wait(self, code=0):
        wait_until(lambda: self.process.poll() is not None and not self._reader.is_alive(), lambda: self.text)
        assert self.process.returncode == code, self.text
        return self

    def close(self):
        self.process.kill()
        self.process.wait()
