"""Keeps the shares of a strategy's Keras loops up to date.

All workers learn all times of a step before the next one, so they change their shares together without agreeing on it.
Each input begins with even or fixed shares. A step that is traced for its first batch can therefore still object.
"""

from __future__ import annotations

import contextlib
import math
import time
from collections.abc import Collection, Iterator, Sequence
from typing import Any, TypeVar

from absl import logging

from tfdist_ext._src.base import compat, events
from tfdist_ext._src.data.replicas.divisions import LiveShares
from tfdist_ext._src.step.analysis.verdict import Verdict
from tfdist_ext._src.step.inputs.shares import Shares
from tfdist_ext._src.synchronous import local_devices
from tfdist_ext._src.synchronous.pacing.balancer import Balancer, Timing
from tfdist_ext._src.synchronous.pacing.meter import Meter, Report
from tfdist_ext._src.synchronous.pacing.request import Request

_T = TypeVar("_T")
_TRAINING = "train_step"
_SECONDS_PER_LINE = 60.0
_OWN_COLLECTIVES = (
    "the step calls `all_gather` or `all_reduce` itself or cannot be traced, and may assume equal parts"
)


class Pacing:
    """The shares of one strategy.

    Args:
        extended: The strategy's extended object.
        request: What to do.
        hosts: The host of each worker, for messages.

    Attributes:
        request: What to do.
        base: The even or fixed shares of the workers that take part.
        latest: The shares that training has arrived at, from which the other loops start.
        group: The argument of `enter`.
    """

    def __init__(self, extended: Any, request: Request = Request(), hosts: Sequence[str] = ()):  # noqa: B008
        self._extended, self.request, self._hosts = extended, request, hosts
        weights = request.weights or (1,) * extended.num_workers
        self._of_all = self.base = self.latest = Shares.of(weights, len(extended.worker_devices))
        self._paces: dict[str, Pace] = {}
        self.group: object = None
        self._reasons: set[str] = set()
        self._logged_at = -math.inf

    def of(self, method: str) -> Pace:
        """Returns the state of all steps that run one method of a model."""
        if method not in self._paces:
            self._paces[method] = Pace(self, self._extended, method)
        return self._paces[method]

    def new_input(self, *, trains: bool = False) -> LiveShares | None:
        """Returns the shares for the input of a Keras loop, or None if they are always even."""
        request = self.request
        if request.why_even:
            self.note_even(request.why_even)
        has_gpus = local_devices.num_gpus_among(self._extended.worker_devices) > 0
        is_repeatable = trains and request.may_lose_a_worker and not has_gpus
        if not (request.may_be_uneven or is_repeatable):
            return None
        live = LiveShares(self._extended, self.base, is_constant=not (request.measures or is_repeatable))
        live.keeps_batch = is_repeatable
        if not live.is_constant and compat.is_op_determinism_enabled():
            live.keep_even("op determinism is enabled")
        elif has_gpus and not request.is_explicit:
            live.keep_even("a larger share could exhaust a GPU's memory")
        return live

    def enter(self, group: object, workers: Collection[int]) -> None:
        """Starts over if elastic workers have formed another group, whose new members know nothing of earlier steps."""
        if group is not self.group:
            self.group = group
            self.base = self.latest = self._of_all.among(workers)
            for pace in self._paces.values():
                pace.start_over()

    @property
    def own_share(self) -> float:
        """This worker's share of the current training step, as a multiple of an even one."""
        return self.of(_TRAINING).shares.relative(self._extended.worker_index)

    def among(self, workers: Collection[int]) -> Shares:
        """Returns the even or fixed shares of some workers."""
        return self._of_all.among(workers)

    def check(self, verdict: Verdict) -> None:
        """Raises `ValueError` for a step whose result could depend on the fixed shares."""
        if self.request.weights and verdict.may_assume_even_parts and not verdict.needs_whole_batch:
            raise ValueError(
                f"`shares={self.request.weights}` could change the result, because {_OWN_COLLECTIVES}. Use the "
                "functions of `tfdist_ext.batch` instead, or remove `shares`."
            )

    def note_even(self, reason: str) -> None:
        """Reports once why batches are divided evenly."""
        if reason not in self._reasons:
            self._reasons.add(reason)
            events.emit("shares_kept_even", task=self._extended.task_name, reason=reason)
            level = logging.WARNING if self.request.is_explicit and self._extended.is_leader else logging.INFO
            logging.log(level, "The workers get even shares of each batch, because %s.", reason)

    def publish(self, shares: Shares, slowness: Sequence[float], batch_size: int) -> None:
        """Takes the shares of the next training step, and reports a change."""
        if shares == self.latest:
            return
        self.latest, rows, tasks = (
            shares,
            shares.rows_of_workers(batch_size),
            self._extended.process_group.task_names,
        )
        if not self._extended.is_leader:
            return
        events.emit("shares_changed", tasks=list(tasks), examples=list(rows), slowness=list(slowness))
        slow = min((one for one, weight in enumerate(shares.weights) if weight), key=shares.relative)
        if shares.is_even:
            logging.info("The workers have even shares of each batch again.")
            return
        is_due = time.monotonic() - self._logged_at >= _SECONDS_PER_LINE
        self._logged_at = time.monotonic() if is_due else self._logged_at
        logging.log(
            logging.WARNING if is_due else logging.INFO,
            "%s on %s takes %.1f times as long per example as the fastest worker, so it now computes %d of the %d "
            "examples of a batch. This changes only the rounding.",
            *(tasks[slow], self._hosts[slow], slowness[slow], rows[slow], batch_size),
        )


class Pace:
    """The shares of training, of evaluation or of prediction.

    Attributes:
        live: Those of the input that a loop is reading, or None.
        meter: Measures the steps, or None if the shares are constant.
    """

    def __init__(self, pacing: Pacing, extended: Any, method: str):
        self._pacing, self._trains = pacing, method == _TRAINING
        self.live: LiveShares | None = None
        self.meter = Meter(extended) if pacing.request.measures else None
        self._balancer, self._adopted = Balancer(pacing.base), pacing.base

    def start_over(self) -> None:
        """Forgets all steps."""
        self._balancer, self._adopted = Balancer(self._pacing.base), self._pacing.base
        if self.live is not None:
            self._reset_input(self.live)

    @property
    def shares(self) -> Shares:
        """The shares of the loop's next batch."""
        return self._pacing.base.evened() if self.live is None else self.live.shares

    @property
    def is_followed(self) -> bool:
        """Whether the loop's input can have uneven shares."""
        return self.live is not None and self.live.why_even is None

    @property
    def can_repeat(self) -> bool:
        """Whether the loop's input keeps the latest batch, for a step with other shares."""
        return self.live is not None and self.is_followed and self.live.keeper is not None

    def in_loop(self) -> contextlib.AbstractContextManager[None]:
        """Returns a context for a Keras loop, after which the input of an enclosing one counts again."""
        return compat.replaced(self, live=None)

    def following(self, live: LiveShares, executions: Iterator[_T]) -> Iterator[_T]:
        """Yields the executions of one epoch of an input, and updates its shares after each."""
        self.live = live
        if live.group is not self._pacing.group:
            self._reset_input(live)
        if live.why_even is not None:
            self._pacing.note_even(live.why_even)
        if self.meter is not None:
            self.meter.forget()
        for execution in executions:
            yield execution
            del execution  # It holds the iterator.
            if self.meter is not None and (measured := self.meter.take()) is not None:
                self.observe(measured.report, live.shares, measured.batch_size)

    def _reset_input(self, live: LiveShares) -> None:
        live.group = self._pacing.group
        live.set(self._pacing.base)

    def report(
        self, seconds: float, num_examples: int, is_first: bool, compiles: bool, why_even: str | None
    ) -> Report:
        """Returns this worker's report. Preprocessing runs beside the steps, so the slower of the two counts."""
        if why_even is not None and self.is_followed:
            self._pacing.note_even(why_even)
        if self.live is not None:
            seconds = max(seconds, self.live.seconds_per_example * num_examples)
        objects = why_even is not None or not self.is_followed
        return Report(seconds if num_examples and not objects else 0.0, objects, is_first, compiles)

    def observe(self, report: Report, used: Shares, batch_size: int) -> None:
        """Takes the sum of the workers' reports for batches that were divided by `used`."""
        assert self.live is not None
        pacing, balancer, shares = self._pacing, self._balancer, self._pacing.base
        if not report.objects:
            if not self._trains and pacing.latest != self._adopted:
                self._adopted = pacing.latest
                balancer.start_from(pacing.latest)
            shares = balancer.observe(
                Timing(report.seconds, used, batch_size, report.is_first, report.compiles)
            )
        self.live.set(shares)
        if self._trains:
            pacing.publish(shares, balancer.slowness, batch_size)


def obstacle_in(verdict: Verdict, has_static_rows: bool) -> str | None:
    """Returns why a step must not get other shares than those that it was traced for, or None."""
    if verdict.needs_whole_batch:
        return "one replica computes the whole batch"
    if has_static_rows:
        return "the step may use the static batch size"
    return _OWN_COLLECTIVES if verdict.may_assume_even_parts else None
