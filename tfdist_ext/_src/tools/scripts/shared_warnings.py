"""Shows a warning of several workers once, when no launcher of this package merges their output."""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Iterator

from tfdist_ext._src.base import errors, task_comparison
from tfdist_ext._src.collectives.process_group import ProcessGroup
from tfdist_ext._src.step.keras import trainer
from tfdist_ext._src.step.loop import loop as loops
from tfdist_ext._src.step.loop.participant import Logs, Participant, Stage
from tfdist_ext._src.tools.scripts.output import TaskErrors


def compare_warnings(group: ProcessGroup | None) -> None:
    """Makes the workers compare their warnings in each distributed Keras loop, after `output.show_once`.

    Args:
        group: The workers, which all call this function. None does nothing.
    """
    stream = sys.stderr
    if group is None or not isinstance(stream, TaskErrors):
        return
    stream.start_comparing()

    def provide(loop: loops.Loop) -> list[Participant]:
        is_outermost = next(loops.running(), None) is None
        takes_part = is_outermost and loop.strategy is not None and not loop.kind.endswith("_on_batch")
        return [_Comparison(stream, group)] if takes_part else []

    trainer.join_every_loop(provide)


class _Comparison(Participant):
    """Compares at the start and the end of a loop, after the step that is traced, and after each epoch."""

    stage = Stage.OUTPUT

    def __init__(self, stream: TaskErrors, group: ProcessGroup):
        self._stream, self._group = stream, group
        self._has_stepped = False

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        yield
        # The loop has its result, even if a worker is lost now.
        with contextlib.suppress(errors.PeerLostError):
            self._compare()

    @contextlib.contextmanager
    def beginning(self) -> Iterator[None]:
        self._compare()
        yield

    def step_ended(self) -> None:
        if not self._has_stepped:
            self._has_stepped = True
            self._compare()

    def ending_epoch(self, epoch: int, logs: Logs) -> contextlib.AbstractContextManager[object]:
        return self.beginning()

    def _compare(self) -> None:
        answers = task_comparison.gather(self._group, self._stream.warnings(), name="warnings")
        self._stream.release({text for answer in answers[: self._group.rank] for text in answer})
