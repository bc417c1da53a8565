"""Limits Keras' progress output to the leader."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator

import keras

from tfdist_ext._src.cluster.lifecycle import elastic_launch
from tfdist_ext._src.step.loop.loop import Loop
from tfdist_ext._src.step.loop.participant import Logs, Participant, Stage


class LeaderProgress(Participant):
    """Silences the progress bar and the messages of Keras' callbacks while this worker does not lead.

    Args:
        loop: The loop.
        is_leader: Returns whether this worker leads, which can change at any step of elastic training.
    """

    stage = Stage.OUTPUT

    def __init__(self, loop: Loop, is_leader: Callable[[], bool]):
        self._loop, self._is_leader = loop, is_leader
        self._was_leader: bool | None = None
        self._silence = contextlib.ExitStack()

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        """See `Participant`."""
        with self._silence:
            yield
            self._update()

    def beginning(self) -> contextlib.AbstractContextManager[object]:
        """See `Participant`."""
        self._update()
        return contextlib.nullcontext()

    def epoch_begins(self, epoch: int) -> None:
        """See `Participant`."""
        self._update()

    def step_begins(self, step: int) -> None:
        """See `Participant`."""
        self._update()

    def ending_epoch(self, epoch: int, logs: Logs) -> contextlib.AbstractContextManager[object]:
        """See `Participant`."""
        return self.beginning()

    def _update(self) -> None:
        is_leader = self._is_leader()
        if is_leader == self._was_leader or self._loop.callbacks is None or self._loop.is_muted:
            return
        self._was_leader = is_leader
        if is_leader:
            self._silence.close()
            elastic_launch.announce_leadership()
            return
        # The `verbose` of the other callbacks is a setting that checkpoints record.
        if keras.config.is_interactive_logging_enabled():
            keras.config.disable_interactive_logging()
            self._silence.callback(keras.config.enable_interactive_logging)
        for callback in self._loop.callbacks.callbacks:
            if isinstance(callback, keras.callbacks.ProgbarLogger):
                self._silence.callback(_set_verbose, callback, callback.verbose)
                _set_verbose(callback, 0)


def _set_verbose(logger: keras.callbacks.ProgbarLogger, verbose: int) -> None:
    logger.verbose = verbose
    if logger.progbar is not None:
        logger.progbar.verbose = verbose
