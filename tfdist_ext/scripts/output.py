"""Makes the output of a script appear once when a scheduler or the user starts its tasks.

Everything happens inside the task. A process that relays its output could be killed together with it, and would then
lose the last lines of a crash. What native code writes to standard error is therefore neither held nor prefixed.
"""

from __future__ import annotations

import io
import os
import sys
import threading
from typing import TextIO

from tfdist_ext.cluster import environment, gpu_hardware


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
    if is_leader:
        return
    sys.stdout.flush()
    with open(os.devnull, "wb") as nowhere:
        os.dup2(nowhere.fileno(), 1)
    sys.stderr = _Prefixed(sys.stderr, f"[{task}] ")


class _Prefixed(io.TextIOWrapper):
    """Standard error with a prefix on each line, and without lines that are redrawn. Nothing waits for a line end."""

    def __init__(self, stream: TextIO, prefix: str):
        raw = open(stream.fileno(), "wb", buffering=0, closefd=False)  # noqa: SIM115
        super().__init__(raw, stream.encoding, "backslashreplace", write_through=True)
        self._prefix = prefix
        self._is_within_line = self._is_within_bar = False
        self._lock = threading.RLock()

    def write(self, text: str) -> int:
        with self._lock:
            if "\r" in text.replace("\r\n", "") and "\n" not in text.strip():
                self._is_within_bar = not text.endswith("\n")
                return len(text)
            was_bar, self._is_within_bar = self._is_within_bar, self._is_within_bar and not text
            if was_bar and not text.strip():
                return len(text)
            shown = ""
            for line in text.splitlines(keepends=True):
                shown += line if self._is_within_line else self._prefix + line
                self._is_within_line = not line.endswith("\n")
            super().write(shown)
        return len(text)
