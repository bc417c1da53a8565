"""Makes the output of a script appear once when a scheduler or the user starts its tasks.

Everything happens inside the task. A process that relays its output could be killed together with it, and would then
lose the last lines of a crash. What native code writes to standard error is therefore neither held nor prefixed.
"""

from __future__ import annotations

import contextlib
import io
import os
import re
import sys
import threading
from collections.abc import Collection
from typing import TextIO

from tfdist_ext._src.base import process_exit
from tfdist_ext._src.cluster import environment
from tfdist_ext._src.cluster.host import gpu_hardware

_HOLD_SECONDS = 30.0
_MAX_WARNINGS = 100
# `warnings` and `logging` write each message in one piece, and so does the exception hook of the strategies.
_WARNING = re.compile(r"\S.*:\d+: \w*Warning: |WARNING:(?:absl|tensorflow):")
_VICTIM_FRAMES = re.compile(
    r"\ATraceback .*\n(?:[ ^~].*\n)*(?=tfdist_ext\.errors\.Peer(?:Lost|Input)Error: )"
)


def show_once(task: str, is_leader: bool) -> None:
    """Limits what this process prints. Call it before TensorFlow is imported.

    Tasks other than the leader drop standard output and progress bars, and prefix standard error with their name.
    Unless TF_CPP_MIN_LOG_LEVEL is set, TensorFlow's native log keeps only fatal records on a host without a GPU, where
    it opens with CUDA errors and otherwise repeats exceptions. With a GPU, the other tasks keep errors too, and the
    leader keeps everything.

    Args:
        task: The name of this task, such as `"worker:1"`.
        is_leader: Whether its output stands for the job.
    """
    if environment.variable(environment.NATIVE_LOG_LEVEL) is None:
        level = "3" if not gpu_hardware.expects_gpu() else None if is_leader else "2"
        environment.set_variable(environment.NATIVE_LOG_LEVEL, level)
    if not is_leader:
        sys.stdout.flush()
        with open(os.devnull, "wb") as nowhere:
            os.dup2(nowhere.fileno(), 1)
    sys.stderr = TaskErrors(sys.stderr, None if is_leader else f"[{task}] ")


class TaskErrors(io.TextIOWrapper):
    """The standard error of a task. Nothing waits for a line end, and only warnings can wait at all.

    Args:
        stream: The real stream.
        prefix: What each line begins with. None is for the leader, whose text is unchanged.
    """

    def __init__(self, stream: TextIO, prefix: str | None):
        raw = open(stream.fileno(), "wb", buffering=0, closefd=False)  # noqa: SIM115
        raw.name = stream.name
        super().__init__(raw, stream.encoding, "backslashreplace", write_through=True)
        self._prefix = prefix
        self._is_within_line = self._is_within_bar = self._is_comparing = False
        self._warnings: list[str] = []
        self._timer: threading.Timer | None = None
        self._lock = threading.RLock()
        # A forked process has no timer, and may have copied the lock while another thread held it.
        os.register_at_fork(after_in_child=self._detach)

    def start_comparing(self) -> None:
        """Collects warnings for `warnings`. A task other than the leader holds them until `release`, or for 30 s."""
        self._is_comparing = True
        process_exit.register(process_exit.Stage.STOP_WORK, self._stop_comparing)

    def _stop_comparing(self) -> None:
        self._is_comparing = False
        self.release()

    def warnings(self) -> list[str]:
        """Returns the warnings since the last `release`."""
        with self._lock:
            return list(self._warnings)

    def release(self, shown: Collection[str] = ()) -> None:
        """Writes the held warnings, except for those that another task shows."""
        with self._lock:
            held, self._warnings = self._warnings, []
            if self._timer is not None:
                self._timer.cancel()
                self._timer = None
            if self._prefix is not None:
                self._write_lines("".join(text for text in held if text not in shown))

    def write(self, text: str) -> int:
        """See `io.TextIOBase`."""
        with self._lock:
            is_compared = self._is_comparing and _WARNING.match(text) and len(self._warnings) < _MAX_WARNINGS
            if is_compared:
                self._warnings.append(text)
            if self._prefix is None:
                super().write(text)
            elif is_compared:
                if self._timer is None:
                    self._timer = threading.Timer(_HOLD_SECONDS, self.release)
                    self._timer.daemon = True
                    with contextlib.suppress(RuntimeError):  # Python starts no thread while it exits.
                        self._timer.start()
            elif not self._is_progress_bar(text):
                if text.startswith("Traceback"):
                    self.release()
                self._write_lines(_VICTIM_FRAMES.sub("", text))
        return len(text)

    def _is_progress_bar(self, text: str) -> bool:
        if "\r" in text.replace("\r\n", "") and "\n" not in text.strip():
            self._is_within_bar = not text.endswith("\n")
            return True
        was_within, self._is_within_bar = self._is_within_bar, self._is_within_bar and not text
        return was_within and not text.strip()

    def _write_lines(self, text: str) -> None:
        shown = ""
        for line in text.splitlines(keepends=True):
            shown += line if self._is_within_line else f"{self._prefix}{line}"
            self._is_within_line = not line.endswith("\n")
        super().write(shown)

    def _detach(self) -> None:
        self._lock, self._warnings, self._is_comparing = threading.RLock(), [], False
