"""Records the loss of one run against a clock that pauses during evaluation."""

from __future__ import annotations

import concurrent.futures
import dataclasses
import gc
import time
from typing import Any

import keras
import tensorflow as tf

from tfdist_ext.diagnostics.policies.run import Point
from tfdist_ext.parameter_server.strategy import ParameterServerStrategy

_NUM_EVALUATIONS = 25


@dataclasses.dataclass(frozen=True, kw_only=True)
class Schedule:
    """The length of a run, its delays and its evaluations. See `compare_policies` for the fields."""

    num_batches: int
    step_seconds: float
    straggler_factor: float
    straggler_from: float
    evaluate_every_seconds: float | None

    def __post_init__(self) -> None:
        every = self.evaluate_every_seconds
        for name, is_valid, expected in (
            ("num_batches", isinstance(self.num_batches, int) and self.num_batches > 0, "a positive integer"),
            ("step_seconds", self.step_seconds >= 0, "at least 0"),
            ("straggler_factor", self.straggler_factor >= 1, "at least 1"),
            ("straggler_from", 0 <= self.straggler_from < 1, "at least 0 and below 1"),
            ("evaluate_every_seconds", every is None or every > 0, "positive or None"),
        ):
            if not is_valid:
                raise ValueError(f"Argument `{name}` must be {expected}; received {vars(self)[name]!r}.")
        if self.straggler_factor > 1 and not self.step_seconds:
            raise ValueError(
                "`straggler_factor` multiplies `step_seconds`, which is 0. Set it, for example to 0.02."
            )

    def has_straggler(self, num_applied: int) -> bool:
        """Returns whether the last worker is slow after this many batches."""
        return self.straggler_factor > 1 and num_applied >= self.straggler_from * self.num_batches

    def is_evaluation_due(self, last: Point, seconds: float, num_applied: int) -> bool:
        """Returns whether the next point of the curve is due."""
        if self.evaluate_every_seconds is not None:
            return seconds >= last.seconds + self.evaluate_every_seconds
        return num_applied >= last.batches + self.num_batches / _NUM_EVALUATIONS


class LossCurve(keras.callbacks.Callback):
    """Evaluates the model between updates, and stops training after the scheduled batches.

    Args:
        schedule: The schedule of the run.
        strategy: The strategy of the model, or None for one device.
        copy: A model on the chief that receives the weights. Evaluating on the workers would wait for the straggler.
        validation: The batches to evaluate.

    Attributes:
        points: The curve.
        straggler_seconds: When the last worker became slow, or None.
        statistics: The strategy's statistics at the last update, before `fit` drops the pushes in flight.
    """

    def __init__(
        self,
        schedule: Schedule,
        strategy: ParameterServerStrategy | None,
        copy: keras.Model,
        validation: tf.data.Dataset,
    ):
        super().__init__()
        self._schedule, self._strategy, self._copy, self._validation = schedule, strategy, copy, validation
        self._origin = 0.0
        self._num_applied = 0
        self.points: list[Point] = []
        self.straggler_seconds: float | None = None
        self.statistics: dict[str, Any] | None = None

    def delay_seconds(self, worker: int) -> float:
        """Returns the simulated time of a worker's current batch."""
        is_last = self._strategy is not None and worker == self._strategy.max_workers - 1
        is_slow = is_last and self._schedule.has_straggler(self._num_applied)
        return self._schedule.step_seconds * (self._schedule.straggler_factor if is_slow else 1)

    def on_train_batch_end(self, batch: int, logs: Any = None) -> None:
        """See `keras.callbacks.Callback`."""
        if self._strategy is None:
            time.sleep(self._schedule.step_seconds * (batch + 1 - self._num_applied))
            self._num_applied = batch + 1
        else:
            self.statistics = self._strategy.statistics
            self._num_applied = self.statistics["total"]["applied"] * self._strategy.push_every_steps
        if not self.points:
            # Freeing the graphs of earlier runs takes seconds, in which it would block one worker's thread.
            gc.collect()
        now = time.perf_counter()
        if not self.points:
            self._origin = now
        seconds = now - self._origin
        if (
            self.straggler_seconds is None
            and self._strategy
            and self._schedule.has_straggler(self._num_applied)
        ):
            self.straggler_seconds = seconds
        self.model.stop_training = self._num_applied >= self._schedule.num_batches
        if (
            not self.points
            or self.model.stop_training
            or self._schedule.is_evaluation_due(self.points[-1], seconds, self._num_applied)
        ):
            self.points.append(Point(seconds, batch + 1, self._num_applied, self._loss()))
            self._origin += time.perf_counter() - now

    def _loss(self) -> float:
        weights = self.model.get_weights()
        # A new thread is outside the strategy's scope, as the copy is.
        with concurrent.futures.ThreadPoolExecutor(1) as thread:
            return thread.submit(self._evaluate, weights).result()

    def _evaluate(self, weights: list[Any]) -> float:
        self._copy.set_weights(weights)
        logs = self._copy.evaluate(self._validation, verbose=0, return_dict=True)
        if "loss" not in logs:
            raise ValueError(f'The model\'s `test_step` must return a "loss"; it returned {sorted(logs)}.')
        return float(logs["loss"])
