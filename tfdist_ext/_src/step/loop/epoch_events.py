"""Emits the event `epoch_ended`."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Mapping

import keras

from tfdist_ext._src.base import events
from tfdist_ext._src.step.loop.loop import Loop
from tfdist_ext._src.step.loop.participant import Logs, Participant, Stage


class EpochEvents(Participant):
    """Reports each epoch that the callbacks have seen, with its scalar logs."""

    stage = Stage.TIMING

    def __init__(self, loop: Loop):
        self._loop = loop

    @contextlib.contextmanager
    def ending_epoch(self, epoch: int, logs: Logs) -> Iterator[None]:
        """See `Participant`."""
        yield
        if not self._loop.is_muted:
            events.emit("epoch_ended", epoch=epoch, logs=dict(_scalars(logs or {})))


def _scalars(logs: Mapping[str, object]) -> Iterator[tuple[str, float]]:
    """Yields logs under the names that `History` uses: a dictionary result contributes its own keys."""
    for name, value in logs.items():
        if isinstance(value, Mapping):
            yield from _scalars(value)
            continue
        try:
            number = float(keras.ops.convert_to_numpy(value))
        except (TypeError, ValueError):
            continue
        yield name, number
