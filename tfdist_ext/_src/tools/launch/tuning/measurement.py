"""What a trial measures, how step times become rates, and the file through which a worker reports the result."""

from __future__ import annotations

import dataclasses
import json
import pathlib
import statistics
import sys
import time
from typing import NoReturn

from tfdist_ext._src.base import process_exit

_NUM_WINDOWS = 8
# The folder of a trial that is to see no checkpoints, and the file with which a worker reports that it has read one.
HIDE_CHECKPOINTS, READ_CHECKPOINT = "hide-checkpoints", "read-checkpoint"
MIN_WINDOWS = 4
# The first call traces the step, and the next ones fill caches and drain the input that was prefetched meanwhile.
_WARMUP_CALLS, _WARMUP_FRACTION = 3, 1 / 3
_AWAIT_KILL_SECONDS = 30.0


@dataclasses.dataclass(frozen=True, kw_only=True)
class Measurement:
    """The result of a trial that trained.

    Attributes:
        rates: Examples per second of all workers together, in consecutive windows of time.
        batch_size: The largest global batch.
        peak_bytes: Peak resident memory; the largest sum over the workers of a host.
        gradient_bytes: The size of the trainable variables.
        uses_onednn: Whether oneDNN was on.
        uses_xla: Whether the model was compiled with XLA.
        num_gpus: The GPUs that the first worker could choose from, or 0 if it trained on CPUs.
        num_replicas: The replicas of all workers.
        has_strategy: Whether the model belongs to a strategy of this package.
        set_by_script: Names of the settings that the script decides itself.
    """

    rates: list[float]
    batch_size: int
    peak_bytes: int = 0
    gradient_bytes: int = 0
    uses_onednn: bool = False
    uses_xla: bool = False
    num_gpus: int = 0
    num_replicas: int = 1
    has_strategy: bool = True
    set_by_script: list[str] = dataclasses.field(default_factory=list)

    @property
    def rate(self) -> float:
        """The median of the rates, which ignores a retrace or a short pause."""
        return statistics.median(self.rates)


@dataclasses.dataclass(frozen=True)
class Failure:
    """The result of a trial that did not train.

    Attributes:
        reason: One line.
        output: The last lines of the worker, if they may explain more.
    """

    reason: str
    output: tuple[str, ...] = ()


class RateWindows:
    """Divides the calls of the training function into a warm-up and windows of about equal duration.

    Args:
        seconds: How long to measure after the warm-up. Slow steps take longer, to fill `MIN_WINDOWS` windows.

    Attributes:
        rates: Examples per second in each finished window.
    """

    def __init__(self, seconds: float):
        self.rates: list[float] = []
        self._seconds = seconds
        self._num_calls, self._num_examples = 0, 0.0
        self._first_at = 0.0
        self._warm_at: float | None = None
        self._window_at = 0.0

    def add(self, num_examples: float, now: float) -> None:
        """Counts a call that ended at the time `now`."""
        self._num_calls += 1
        if self._num_calls == 1:
            self._first_at = now
        if self._warm_at is None:
            if self._num_calls >= _WARMUP_CALLS and now - self._first_at >= _WARMUP_FRACTION * self._seconds:
                self._warm_at = self._window_at = now
            return
        self._num_examples += num_examples
        if now - self._window_at >= self._seconds / _NUM_WINDOWS:
            self.rates.append(self._num_examples / (now - self._window_at))
            self._num_examples, self._window_at = 0.0, now

    @property
    def is_complete(self) -> bool:
        """Whether enough has been measured."""
        seconds = 0.0 if self._warm_at is None else self._window_at - self._warm_at
        return seconds >= self._seconds and len(self.rates) >= MIN_WINDOWS


class ResultFile:
    """The file through which one worker reports to `tune`.

    Args:
        folder: A temporary directory for this worker alone.
    """

    def __init__(self, folder: pathlib.Path):
        self._path = folder / "result.json"

    def write(self, result: Measurement | Failure) -> None:
        """Writes a result atomically, unless the file has one already."""
        if not self._path.exists():
            draft = self._path.with_suffix(".draft")
            draft.write_text(json.dumps(dataclasses.asdict(result)) + "\n")
            draft.replace(self._path)

    def end_with(self, result: Measurement | Failure) -> NoReturn:
        """Reports a result and ends the process, without running the script's `finally` blocks or exit handlers."""
        sys.stdout.flush()
        self.write(result)
        # An exit would make the other workers fail, and their errors could be read before this result.
        time.sleep(_AWAIT_KILL_SECONDS)
        process_exit.exit_now(1, flushes=False)

    def read(self) -> Measurement | Failure | None:
        """Returns the result, or None if there is none yet."""
        # A copy from another host is not written atomically.
        if not (self._path.exists() and (text := self._path.read_text()).endswith("\n")):
            return None
        fields = json.loads(text)
        return (
            Failure(fields["reason"], tuple(fields["output"]))
            if "reason" in fields
            else Measurement(**fields)
        )
