"""Simulates slower workers by delaying their pushes."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Any

import tensorflow as tf

from tfdist_ext.parameter_server.engine.push_job import PushJob
from tfdist_ext.parameter_server.engine.worker import Worker
from tfdist_ext.update_policies import Batch


class DelayedPushJob(PushJob):
    """A push whose batches each take additional time.

    The delay follows the computation, so the gradients become as stale as those of a slow worker.

    Args:
        delay_seconds: Returns the delay for the index of a worker.
        *arguments: As for `PushJob`.
    """

    def __init__(self, delay_seconds: Callable[[int], float], *arguments: Any):
        super().__init__(*arguments)
        self._delay_seconds = delay_seconds

    def _compute(self, worker: Worker, batch: Batch, cached: list, stream_index: tf.Tensor) -> Any:
        outputs = super()._compute(worker, batch, cached, stream_index)
        if outputs is not None:
            time.sleep(self._delay_seconds(worker.index))
        return outputs
