"""Records the validation results of one run without letting their cost affect its times."""

from __future__ import annotations

import dataclasses
import time
from collections.abc import Callable
from typing import Any

import keras
import numpy as np

from tfdist_ext._src.parameter_server.strategy import ParameterServerStrategy
from tfdist_ext._src.tools.diagnostics.policies.schedule import RunClock

_MAX_SNAPSHOT_BYTES = 2 << 30


@dataclasses.dataclass
class Snapshot:
    """The state after one update. Evaluating it replaces `weights` with `logs`."""

    reading: float
    steps: int
    batches: int
    weights: list[np.ndarray] | None
    logs: dict[str, float] = dataclasses.field(default_factory=dict)


class LossCurve(keras.callbacks.Callback):
    """Takes snapshots of the weights, and stops training after the scheduled batches.

    The simulated clock is paused in callbacks, so its snapshots are evaluated at once. The wall clock never stops,
    and its snapshots wait for the end of the run.

    Args:
        clock: The clock of the run.
        strategy: The strategy of the model, or None for one device.
        evaluate: Returns the validation results of some weights.

    Attributes:
        snapshots: The points of the curve.
        snapshot_seconds: How long training waited for copies of the weights.
        statistics: The strategy's statistics at the last update, before `fit` drops the pushes in flight.
    """

    def __init__(
        self,
        clock: RunClock,
        strategy: ParameterServerStrategy | None,
        evaluate: Callable[[list[np.ndarray]], dict[str, float]],
    ):
        super().__init__()
        self._clock, self._strategy, self._evaluate = clock, strategy, evaluate
        self._is_simulated = clock.schedule.clock == "simulated"
        self.snapshots: list[Snapshot] = []
        self.snapshot_seconds = 0.0
        self.statistics: dict[str, Any] | None = None
        self._num_steps = self._steps_before_epoch = 0

    def on_epoch_end(self, epoch: int, logs: Any = None) -> None:
        """Stops training if the dataset had no further pass."""
        if self._num_steps == self._steps_before_epoch:
            self.model.stop_training = True
        self._steps_before_epoch = self._num_steps

    def on_train_batch_end(self, batch: int, logs: Any = None) -> None:
        """See `keras.callbacks.Callback`."""
        clock, last = self._clock, self.snapshots[-1] if self.snapshots else None
        self._num_steps = self._steps_before_epoch + batch + 1
        if self._strategy is None:
            if length := self.params["steps"]:  # The last execution of an epoch can be shorter.
                self._num_steps = min(self._num_steps, self._steps_before_epoch + length)
            self._pace_one_device(self._num_steps - clock.num_applied)
        is_last = self.model.stop_training = clock.num_applied >= clock.schedule.num_batches
        if is_last and self._strategy is not None:
            self.statistics = self._strategy.statistics
        if last is None or is_last:
            self._take_snapshot()
        elif clock.schedule.is_evaluation_due(clock.now - last.reading, clock.num_applied - last.batches):
            began = time.perf_counter()
            self._take_snapshot()
            self.snapshot_seconds += time.perf_counter() - began

    def on_train_end(self, logs: Any = None) -> None:
        """See `keras.callbacks.Callback`."""
        self._evaluate_pending()

    def _pace_one_device(self, num_batches: int) -> None:
        delay = sum(self._clock.batch_seconds(0) for _ in range(num_batches))
        if self._is_simulated:
            self._clock.applied(num_batches, round(self._clock.now + delay, 9))
        else:
            time.sleep(delay)
            self._clock.applied(num_batches, time.perf_counter())

    def _take_snapshot(self) -> None:
        kept, weights = self.snapshots, self.model.get_weights()
        kept.append(Snapshot(self._clock.now, self._num_steps, self._clock.num_applied, weights))
        if self._is_simulated:
            self._evaluate_pending()
        elif (
            len(kept) > 2 and len(kept) * sum(np.asarray(one).nbytes for one in weights) > _MAX_SNAPSHOT_BYTES
        ):
            del kept[min(range(1, len(kept) - 1), key=lambda i: kept[i + 1].batches - kept[i - 1].batches)]

    def _evaluate_pending(self) -> None:
        for snapshot in self.snapshots:
            if snapshot.weights is not None:
                snapshot.logs, snapshot.weights = self._evaluate(snapshot.weights), None
