"""Recognizes the notices that TensorFlow prints in every process when it starts."""

from __future__ import annotations

import re

# Files whose information and warnings describe the build and the machine, not the program.
_SOURCES = "port|cpu_feature_guard|cudart_stub|cuda_diagnostics|gpu_device|computation_placer"
_NOTICE = re.compile(
    # The prefix of absl, or that of TensorFlow's own logging. Both have the time, and absl's has the thread.
    r"(?:[IW]\d{4} [\d:.]+ +\d+ |\d{4}-\d\d-\d\d [\d:.]+: [IW] [\w/]*/)"
    rf"(?P<text>(?:{_SOURCES})\.cc:\d+\] .*)"
)
_WITHOUT_PREFIX = re.compile(
    r"WARNING: All log messages before absl::InitializeLog\(\) is called are written to STDERR"
    r"|To enable the following instructions: .*, rebuild TensorFlow with the appropriate compiler flags\."
    r"|Skipping registering GPU devices\.\.\."
)


class StartupLines:
    """Remembers which of TensorFlow's startup notices a job has shown. Not thread-safe."""

    def __init__(self) -> None:
        self._seen: set[str] = set()

    def is_repeated(self, line: str) -> bool:
        """Returns whether a line is a notice that was seen before, apart from its time and thread."""
        if notice := _NOTICE.fullmatch(line):
            text = notice["text"]
        elif _WITHOUT_PREFIX.fullmatch(line):
            text = line
        else:
            return False
        was_seen = text in self._seen
        self._seen.add(text)
        return was_seen
