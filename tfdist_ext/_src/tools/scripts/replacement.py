"""Lets the first `fit` of a script go on while the launcher replaces a killed worker.

The survivors save, and train among themselves. The new worker runs the script alone, until it has traced the step.
All then leave `fit`, connect, and call it again, so that it resumes from a checkpoint as after any restart. Whatever
fails on the way ends the attempt, and the launcher restarts all workers from that checkpoint.
"""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import time
from collections.abc import Iterator
from typing import Any, NamedTuple

import keras
import psutil

from tfdist_ext._src.base import errors, task_comparison
from tfdist_ext._src.checkpoint.keras_callback import CheckpointedFit, Interim
from tfdist_ext._src.cluster import environment
from tfdist_ext._src.cluster.host.ports import ReservedPorts
from tfdist_ext._src.cluster.lifecycle import elastic_launch
from tfdist_ext._src.collectives.elastic.options import of_launcher
from tfdist_ext._src.collectives.elastic.rendezvous import has_no_process
from tfdist_ext._src.collectives.stand_in import StandIn
from tfdist_ext._src.collectives.transport.addresses import Address
from tfdist_ext._src.step.keras import trainer
from tfdist_ext._src.step.loop import loop as loops
from tfdist_ext._src.step.loop.participant import Logs, Participant, Stage
from tfdist_ext._src.synchronous import process_groups
from tfdist_ext._src.synchronous.elastic.vacancy import Vacancy
from tfdist_ext._src.synchronous.steps import abandoned_steps
from tfdist_ext._src.tools.scripts import checkpoints, repeatable_fit
from tfdist_ext._src.tools.scripts.turns import Turns

# A replacement may take this many times as long as the worker itself took until its first step.
_PATIENCE = 3


@dataclasses.dataclass(frozen=True)
class Place:
    """What a worker leaves with the launcher for its replacement.

    Attributes:
        seed: The job's.
        hosts: `Hosts.of_rank` of the process group.
        addresses: Where each worker would run the elastic protocol.
        step: The fingerprint of the worker's traced step.
        timeout_seconds: How long a replacement may take.
    """

    seed: int
    hosts: list[int]
    addresses: list[str]
    step: str
    timeout_seconds: float


class _Stop(NamedTuple):
    """Where a survivor has left `fit`: after how many steps, and the digest of the next batch."""

    step: int
    digest: int


class Replacements:
    """A script's ability to take in a new worker. Runs on every worker.

    Args:
        strategy: The script's strategy, which has several workers.
        turns: This worker's turns.
        seed: The job's.

    Attributes:
        stop: Where this worker has left `fit` for the latest replacement, or None.
    """

    def __init__(self, strategy: Any, turns: Turns, seed: int):
        self.strategy, self.turns, self.seed = strategy, turns, seed
        self.stop: _Stop | None = None
        self._is_first_loop = True
        pacing = strategy.extended.pacing
        pacing.request = dataclasses.replace(pacing.request, may_lose_a_worker=True)
        trainer.join_every_loop(self._participants)

    def _participants(self, loop: loops.Loop) -> list[Participant]:
        outer = [found for one in loops.running() if (found := one.find(_Survivor))]
        for survivor in outer:
            survivor.loop_begins(loop)
        if loop.strategy is None or loop.strategy is not self.strategy:
            return []
        is_first, self._is_first_loop = self._is_first_loop or loop.is_repeated, False
        start = None
        if is_first and loop.kind == "fit" and (loop.is_repeated or not self.turns.has_changed_files):
            start = repeatable_fit.Start.of(loop)
        if isinstance(self.strategy.process_group, StandIn):
            return [_Newcomer(self, loop, start or process_groups.give_up(f"`{loop.kind}`"))]
        if start is None:
            return []
        return [_Survivor(self, loop, start), *([repeatable_fit.Continued(loop)] if self.stop else [])]

    def repeat(self, model: keras.Model, start: repeatable_fit.Start) -> loops.Repeat:
        """Prepares the next call once all workers are connected, and returns the exception that makes it."""
        self.strategy.forget_failure()
        self.turns.start_over()
        checkpoints.start_over(model)
        start.restore(model)
        return loops.Repeat()


class _Newcomer(Participant):
    """Runs `fit` alone and without callbacks up to the first collective of its step, and then joins the others."""

    stage = Stage.REPLACEMENT

    def __init__(self, owner: Replacements, loop: loops.Loop, start: repeatable_fit.Start):
        self._owner, self._loop, self._start = owner, loop, start
        self._group: StandIn = owner.strategy.process_group

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        with contextlib.suppress(errors.PeerLostError):
            yield
        place, model = Place(**elastic_launch.replaced() or {}), self._loop.model
        if abandoned_steps.fingerprint_of(model) != place.step:
            process_groups.give_up("a step that differs from the lost worker's")
        extended = self._owner.strategy.extended
        with contextlib.closing(
            Vacancy(extended, place.addresses, self._group.rank, place.timeout_seconds)
        ) as vacancy:
            vacancy.fill(None)
        environment.set_variable(environment.REPLACEMENT, "1")
        if self._group.rank == 0:
            elastic_launch.take_over_output()
        raise self._owner.repeat(model, self._start)

    def beginning(self) -> contextlib.AbstractContextManager[object]:
        self._loop.mute()
        return contextlib.nullcontext()

    def step_runs(self) -> None:
        self._group.is_in_step = True


class _Survivor(Participant, Interim):
    """Announces after the first step that a worker can be replaced, and covers for one that is lost."""

    stage = Stage.REPLACEMENT

    def __init__(self, owner: Replacements, loop: loops.Loop, start: repeatable_fit.Start):
        self._owner, self._loop, self._start = owner, loop, start
        self._extended = owner.strategy.extended
        self._has_stepped = self._has_other_loops = False
        self._place: Place | None = None
        self._port: ReservedPorts | None = None
        self._vacancy: Vacancy | None = None
        self._stop: _Stop | None = None

    @property
    def _fit(self) -> CheckpointedFit | None:
        return self._loop.find(CheckpointedFit)

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        try:
            yield
        except errors.PeerLostError:
            if self._vacancy is None or self._stop is None or (self._fit and self._fit.is_stopping):
                raise
            self._vacancy.fill(self._stop.step)
        else:
            return
        finally:
            if self._vacancy is None:
                self._withdraw()
            else:
                self._vacancy.close()
        self._owner.stop = self._stop
        raise self._owner.repeat(self._loop.model, self._start)

    def step_runs(self) -> None:
        # Callbacks, and what they have changed, cannot go back to an earlier step.
        stop = self._owner.stop
        if stop and not self._has_stepped and (self._fit is None or self._fit.state.step != stop.step):
            process_groups.give_up(f"a checkpoint that does not have step {stop.step}")

    def step_ended(self) -> None:
        if self._has_stepped:
            return
        if (stop := self._owner.stop) and abandoned_steps.digest_of_batch(self._loop.model) != stop.digest:
            process_groups.give_up("input that has another order when `fit` is repeated")
        self._has_stepped, fit, group = True, self._fit, self._extended.process_group
        own, step = None, abandoned_steps.fingerprint_of(self._loop.model)
        if step is not None and fit is not None and fit.is_protected() and not self._has_other_loops:
            self._port = ReservedPorts(1)
            host = self._extended.membership.addresses[group.rank].rpartition(":")[0]
            own = f"{host}:{self._port.ports[0]}"
        addresses = task_comparison.gather(group, own, name="replacement/addresses")
        if fit is None or step is None or None in addresses:
            return self._withdraw()
        seconds = time.time() - psutil.Process().create_time()
        timeout_seconds = max(of_launcher(1).timeout_seconds, _PATIENCE * seconds)
        self._place = Place(self._owner.seed, list(group.hosts.of_rank), addresses, step, timeout_seconds)
        elastic_launch.announce_place(dataclasses.asdict(self._place))
        fit.interim = self

    def loop_begins(self, loop: loops.Loop) -> None:
        """Takes note of a loop within this one. A new worker would trace its step without the others."""
        if self._vacancy is not None:
            raise self._extended.process_group.last_failure
        if loop.strategy is self._owner.strategy and not loop.is_validation and not self._has_other_loops:
            self._has_other_loops = True
            self._withdraw()

    def ending(self, logs: Logs) -> contextlib.AbstractContextManager[Logs]:
        self._withdraw()
        return contextlib.nullcontext(logs)

    def _withdraw(self) -> None:
        self._place = None
        elastic_launch.announce(elastic_launch.RESTART)
        if self._port is not None:
            self._port.release()

    def begin(self, lost: str, *, may_train: bool) -> bool:
        """See `Interim`."""
        group, place, fit = self._extended.process_group, self._place, self._fit
        if place is None or group.departed_tasks or lost not in group.task_names:
            return False
        if (
            abandoned_steps.fingerprint_of(self._loop.model) != place.step
        ):  # A callback has compiled it again.
            return False
        worker = group.task_names.index(lost)
        # The launcher replaces neither a frozen worker nor a host.
        if not has_no_process(Address.parse(self._extended.membership.addresses[worker])):
            return False
        assert self._port is not None and fit is not None
        self._port.release()
        self._vacancy = vacancy = Vacancy(self._extended, place.addresses, worker, place.timeout_seconds)
        if worker == 0 and vacancy.is_first_survivor:
            elastic_launch.take_over_output()
        may_train &= not repeatable_fit.writes_in_steps(self._loop, self._owner.turns.files, worker)
        interrupt = functools.partial(fit.exit_if_requested, may_save=False)
        return vacancy.regroup(fit.state.step, may_train=may_train, interrupt=interrupt)

    def continues(self, *, may_train: bool) -> bool:
        """See `Interim`."""
        assert self._vacancy is not None
        return self._vacancy.continues(may_train=may_train)

    def end(self, step: int, *, has_step_begun: bool) -> None:
        """See `Interim`."""
        if self._vacancy is not None:
            digest = abandoned_steps.digest_of_batch(self._loop.model, draws=not has_step_begun)
            self._stop = None if digest is None else _Stop(step, digest)
