"""One process of a run: `python -m benchmarks.model_parallel.task RUN WIDTH BLOCKS BATCH_SIZE MICRO_BATCHES`."""

from __future__ import annotations

import sys
from collections.abc import Iterable, Mapping
from typing import Any

import keras
import tensorflow as tf

import tfdist_ext
from benchmarks.model_parallel.runs import RUNS
from benchmarks.model_parallel.turns import Turns
from examples.large_model.model import build_model, load_text
from tfdist_ext._src.base import compat
from tfdist_ext._src.sharding.storage import storage_of


def held_bytes(variables: Iterable[keras.Variable]) -> int:
    """Returns the size of this worker's parts of variables."""
    parts = [storage_of(compat.stored(variable)).local_part for variable in variables]
    return sum(part.shape.num_elements() * part.dtype.size for part in parts)


class Reporter(keras.callbacks.Callback):
    """Reports each step, and pauses until the benchmark requests the next one."""

    def __init__(self) -> None:
        super().__init__()
        self._turns = Turns()
        self._stage: dict[str, float] = {}
        tfdist_ext.events.subscribe(self._record_stage)

    def _record_stage(self, event: str, fields: Mapping[str, Any]) -> None:
        if event == "pipeline_timed":
            spans = fields["spans"]
            busy = sum(span["ended"] - span["began"] for span in spans)
            self._stage = {"began": spans[0]["began"], "ended": spans[-1]["ended"], "busy_seconds": busy}

    def on_train_batch_end(self, batch: int, logs: Mapping[str, float]) -> None:
        """See `keras.callbacks.Callback`."""
        result = {
            "loss": float(logs["loss"]),
            "weight_bytes": held_bytes(self.model.weights),
            "optimizer_bytes": held_bytes(self.model.optimizer.variables),
        }
        self._turns.report(result | self._stage)


def main(name: str, width: int, num_blocks: int, batch_size: int, num_micro_batches: int) -> None:
    """Trains until the benchmark ends this process."""
    run, strategy = RUNS[name], tf.distribute.get_strategy()
    if name != "keras":
        strategy = tfdist_ext.MultiWorkerMirroredStrategy(
            layout=run.layout, shard_optimizer=run.shard_optimizer
        )
    data, reporter = load_text(batch_size)[0].repeat(), Reporter()
    keras.utils.set_random_seed(1)
    with strategy.scope():
        model = build_model(width, num_blocks, num_micro_batches if run.layout.pipeline > 1 else None)
    model.fit(data, steps_per_epoch=10**6, verbose=0, shuffle=False, callbacks=[reporter])


if __name__ == "__main__":
    main(sys.argv[1], *map(int, sys.argv[2:]))
