"""Emits the event `table_counted`, and warns when a dynamic table on parameter servers rejects IDs."""

from __future__ import annotations

import contextlib
import posixpath
import time
from collections.abc import Iterator

import keras
import numpy as np

from tfdist_ext._src.base import compat, events
from tfdist_ext._src.sharding.dynamic.table import exists, tables_among
from tfdist_ext._src.sharding.variable import ShardedValue
from tfdist_ext._src.step.loop.participant import Logs, Participant, Stage

_INTERVAL_SECONDS = 30.0


class TableEvents(Participant):
    """Reports the shards that this process can address, periodically and after each epoch. It does not communicate."""

    stage = Stage.TIMING

    def __init__(self, model: keras.Model | None):
        self._model, self._due = model, time.monotonic() + _INTERVAL_SECONDS
        self._rejections: dict[str, int] = {}

    def epoch_begins(self, epoch: int) -> None:
        """See `Participant`. The first report tells the state that the run starts from."""
        if not self._rejections:
            self._report()

    def step_ended(self) -> None:
        """See `Participant`."""
        if time.monotonic() > self._due:
            self._report()

    @contextlib.contextmanager
    def ending_epoch(self, epoch: int, logs: Logs) -> Iterator[None]:
        """See `Participant`."""
        self._report()
        yield

    def _report(self) -> None:
        self._due = time.monotonic() + _INTERVAL_SECONDS
        for table in tables_among(self._model.weights if exists() and self._model is not None else []):
            totals = ShardedValue.of(table.maps[0].totals)
            by_table = table.counts_of(
                np.concatenate([compat.current_component(one).numpy() for one in totals.shards]),
                np.concatenate(list(map(table.partitions_in, range(len(totals.shards))))),
            )
            num_parts, members = len(totals.layout.shard_sizes) // len(totals.shards), table.members
            for own, counts in zip(members.names, by_table, strict=True):
                name = posixpath.join(members.layer, own)
                events.emit(
                    "table_counted", table=name, part=totals.indices[0], num_parts=num_parts, **counts
                )
                if counts["rejections"] > self._rejections.setdefault(name, counts["rejections"]):
                    table.warn_of_rejections()
