"""What does a task do on its host, when Ray has found it a place?

`Place` is an actor of Ray. The task is a process of its own beside it, so that it has an exit code, gets signals, and
leaves nothing of TensorFlow behind when it is started again. Run as a program, this file is that process.
"""

from __future__ import annotations

import collections
import os
import pathlib
import queue
import shutil
import sys
import tempfile
from collections.abc import Mapping

from tfdist_ext._src.cluster import environment as environment_lib
from tfdist_ext._src.cluster.host.ports import ReservedPorts
from tfdist_ext._src.tools.launch.supervision.children import Child, Guard
from tfdist_ext._src.tools.launch.supervision.task_files import TaskFiles

_FOLLOW_SECONDS = 1.0


class _Lines:
    """Keeps the lines of a stream until they are fetched."""

    def __init__(self) -> None:
        self.waiting: collections.deque[str] = collections.deque()

    def write(self, name: str, lines: list[str]) -> None:
        """See `Printer`."""
        self.waiting.extend(lines)

    def take(self) -> list[str]:
        return [self.waiting.popleft() for _ in range(len(self.waiting))]


class Place:
    """A host with room for one task."""

    def __init__(self) -> None:
        self._folder = pathlib.Path(tempfile.mkdtemp(prefix="tfdist_ext-"))
        self._guard = Guard()
        self._streams = _Lines(), _Lines()
        self._codes: queue.SimpleQueue[int] = queue.SimpleQueue()
        self._files = TaskFiles(self._folder)

    def address(self) -> tuple[str, int]:
        """Returns the host, as the others can reach it, and a free port."""
        import ray

        reserved = ReservedPorts(1)
        reserved.release()
        return ray.util.get_node_ip_address(), reserved.ports[0]

    def start(self, name: str, environment: Mapping[str, str], job: bytes) -> None:
        """Starts the task.

        Args:
            name: Its name.
            environment: Variables that it has besides those of this actor.
            job: Function and arguments, as Ray pickles them.
        """
        (self._folder / "result").unlink(missing_ok=True)
        (self._folder / "job").write_bytes(job)
        paths = os.pathsep.join(path or os.getcwd() for path in sys.path)
        self._child = Child(
            name, [sys.executable, "-m", __name__, str(self._folder)],
            {**environment_lib.inherited(), "PYTHONPATH": paths, **environment},
            printers=self._streams, log_file=None, guard=self._guard, on_exit=self._codes.put,
        )  # fmt: skip

    def follow(self) -> tuple[list[str], list[str], int | None]:
        """Returns what the task has written since, and its return code once it has ended; waits for news a while."""
        try:
            code = self._codes.get(timeout=_FOLLOW_SECONDS)
            self._child.join_output(_FOLLOW_SECONDS)
        except queue.Empty:
            code = None
        return self._streams[0].take(), self._streams[1].take(), code

    def send_signal(self, signum: int) -> None:
        """Sends a signal to the task."""
        self._child.send_signal(signum)

    def elastic_variables(self) -> dict[str, str]:
        """See `TaskFiles.variables`."""
        return self._files.variables()

    def mode(self) -> str | None:
        """See `TaskFiles`."""
        return self._files.mode()

    def reset(self) -> None:
        """See `TaskFiles`."""
        self._files.reset()

    def mark_finished(self) -> None:
        """See `TaskFiles`."""
        self._files.mark_finished()

    def result(self) -> bytes:
        """Returns what the function returned, as Ray pickles it; nothing if it did not return."""
        path = self._folder / "result"
        return path.read_bytes() if path.exists() else b""

    def close(self) -> None:
        """Removes what it keeps on its host."""
        shutil.rmtree(self._folder, ignore_errors=True)


def main(folder: str) -> None:
    """Runs the function of a job.

    Args:
        folder: Where the job is, and its result is to be.
    """
    from ray import cloudpickle

    function, arguments = cloudpickle.loads(pathlib.Path(folder, "job").read_bytes())
    result = function(*arguments)
    pathlib.Path(folder, "result").write_bytes(cloudpickle.dumps(result))


if __name__ == "__main__":
    main(sys.argv[1])
