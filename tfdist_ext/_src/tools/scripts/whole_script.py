"""Puts the rest of a script that was written for one process under a strategy."""

from __future__ import annotations

import contextlib
import functools
import hashlib
import os
import sys
from collections.abc import Iterator, Sequence

import keras
import tensorflow as tf
from absl import logging

from tfdist_ext._src.base import after_import, compat
from tfdist_ext._src.base.contracts import savable
from tfdist_ext._src.cluster import environment
from tfdist_ext._src.cluster.discovery.resolver import resolve
from tfdist_ext._src.cluster.host import file_locks
from tfdist_ext._src.cluster.lifecycle import elastic_launch
from tfdist_ext._src.collectives.process_group import ProcessGroup
from tfdist_ext._src.step.keras import hooks, optimizers, trainer
from tfdist_ext._src.step.loop import loop as loops
from tfdist_ext._src.step.loop.participant import Logs, Participant, Stage
from tfdist_ext._src.synchronous import leader_first
from tfdist_ext._src.tools.scripts import leaders_arrays, seeds
from tfdist_ext._src.tools.scripts.files.elastic_guard import ElasticGuard
from tfdist_ext._src.tools.scripts.fork_guard import ForkGuard
from tfdist_ext._src.tools.scripts.request import FIRST_GENERATED_SEED
from tfdist_ext._src.tools.scripts.turns import Turns

PORTING_GUIDE = "docs/guides/synchronous-training.md#custom-training-loops"
OF_ONE_PROCESS = (tf.distribute.MirroredStrategy, tf.distribute.TPUStrategy)
_STOCK_OF_ONE_PROCESS = (
    tf.distribute.MirroredStrategy,
    tf.distribute.OneDeviceStrategy,
    tf.distribute.experimental.CentralStorageStrategy,
)

current: WholeScript | None = None


def fixed_group(strategy: tf.distribute.Strategy) -> ProcessGroup | None:
    """Returns the workers that all run the script from start to end; None for one process and for elastic workers."""
    if not hooks.is_synchronous(strategy) or savable(strategy).elastic_job is not None:
        return None
    return strategy.process_group


class WholeScript:
    """Holds a strategy's scope open, and keeps the workers in step outside Keras loops. A process has at most one.

    Args:
        strategy: The strategy.
        seed: The same on all workers.
        takes_turns: Whether the workers run the script's own code one after another.
        checkpoints: The directory from which the script resumes, if any.

    Attributes:
        strategy: The strategy.
        turns: This worker's turns, or None.
        has_run_a_loop: Whether a Keras loop has run under the strategy.
    """

    def __init__(
        self,
        strategy: tf.distribute.Strategy,
        seed: int,
        *,
        takes_turns: bool = True,
        checkpoints: str | None = None,
    ):
        global current
        group = fixed_group(strategy)
        self.strategy, self.has_run_a_loop = strategy, False
        # Elastic workers start at any time, and share only the seed.
        run = f"{seed}/{checkpoints}" if checkpoints is not None or _is_elastic(strategy) else None
        self.randomness = seeds.SharedRandomness(group, seed, run)
        self.turns = Turns(group) if group is not None and takes_turns else None
        self._scope: contextlib.AbstractContextManager[object] | None = None
        self._has_handed_over = False
        # A run that resumes needs its stored seed.
        self._generated_seed = seed if seed >= FIRST_GENERATED_SEED and checkpoints is None else None
        self._preparing = contextlib.ExitStack()
        self._forks = ForkGuard(strategy)
        if group is not None:
            group.observers.insert(0, self._forks)
            strategy.extended.follows_leaders_input = True
            leaders_arrays.use_in_predictions(strategy, group)
        self._guard: ElasticGuard | None = None
        if takes_turns and (job := savable(strategy).elastic_job) is not None:
            self._guard = ElasticGuard(
                lambda: strategy.is_leader,
                elastic_launch.started_at(),
                resolve().task.index,
                lambda: job.has_missed_weights and job.is_skipping,
            )
            leader_first.contexts.append(self._guard.suspended)
            sys.addaudithook(self._guard.audit)
            after_import.call("sqlite3", self._guard.guard_databases)
        current = self
        compat.around_graph_resets(self._outside_of_scope)
        compat.before_new_strategies(self._hand_over)
        compat.ignore_late_configuration(_warn_of_late_configuration)
        compat.run_as_without_scope(self._is_script_code)
        trainer.join_every_loop(self._participants)
        optimizers.check_updates_outside_of_steps(self._reject_training_loop)

    @property
    def is_distributed(self) -> bool:
        """Whether the strategy divides the work among several replicas or workers."""
        is_on_servers = isinstance(self.strategy, tf.distribute.ParameterServerStrategy)
        return is_on_servers or self.strategy.num_replicas_in_sync > 1 or _is_elastic(self.strategy)

    @property
    def is_in_scope(self) -> bool:
        """Whether new models belong to the strategy."""
        return self._scope is not None

    def enter_scope(self) -> None:
        """Makes new models belong to the strategy, unless the script has created its own."""
        if self._scope is None and not self._has_handed_over:
            self._scope = self.strategy.scope()
            self._scope.__enter__()

    def prepare_alone(self, script: str) -> None:
        """Makes elastic workers, which start at any time, run up to their first Keras loop one at a time."""
        if _is_elastic(self.strategy):
            name = hashlib.sha256(os.fsencode(script)).hexdigest()[:16]
            path = os.path.join(environment.keras_home(), f".script-{name}.lock")
            self._preparing.enter_context(file_locks.locked(path))

    def leave_scope(self) -> None:
        """Undoes `enter_scope`."""
        scope, self._scope = self._scope, None
        if scope is not None:
            self._forks.check()
            scope.__exit__(None, None, None)

    @contextlib.contextmanager
    def _outside_of_scope(self) -> Iterator[None]:
        was_in_scope = self.is_in_scope
        self.leave_scope()
        try:
            yield
        finally:
            if was_in_scope:
                self.enter_scope()

    def _is_script_code(self) -> bool:
        return self.is_in_scope and hooks.hooks_outside_of_replicas() is not None

    def _hand_over(self, strategy: tf.distribute.Strategy, _: tf.distribute.StrategyExtended) -> None:
        if self._has_handed_over or next(loops.running(), None) is not None:
            return
        has_several_tasks = not isinstance(self.strategy, OF_ONE_PROCESS)
        if has_several_tasks and self.is_in_scope and type(strategy) in _STOCK_OF_ONE_PROCESS:
            # In its scope, each task would train its own model.
            strategy.scope = lambda: contextlib.nullcontext(strategy)
            return
        self._has_handed_over = True
        self.leave_scope()
        self.randomness.close()
        if self.turns is not None:
            self.turns.stop()
            self.turns.files.state.put("direct", True)
        is_unseeded = self._generated_seed is not None and seeds.withdraw(self._generated_seed)
        if has_several_tasks and not is_unseeded:
            logging.warning(
                "The script creates its own strategy, which is used from here on. All workers still share one random "
                "seed. To avoid that, start the script with `tfdist-ext run`."
            )

    def _participants(self, loop: loops.Loop) -> Sequence[Participant]:
        if loop.strategy is not self.strategy:
            # A strategy without hooks, such as TensorFlow's for TPUs, is only the model's.
            self.has_run_a_loop |= compat.strategy_of(loop.model) is self.strategy
            return ()
        self._forks.check()
        if any(loops.running(self.strategy)):
            is_in_callback = self.turns is not None and self.turns.is_in_callbacks
            return [_Together(self, aligns=False)] if is_in_callback else ()
        self.has_run_a_loop = True
        self._preparing.close()
        if self._guard is not None:
            self._guard.end_preparation()
        together = _Together(self, aligns=not loop.kind.endswith("_on_batch"))
        return [together, _Callbacks(self.turns)] if self.turns and loop.kind == "fit" else [together]

    def _reject_training_loop(self, variables: Sequence[keras.Variable]) -> None:
        if not (self.is_in_scope and self.is_distributed) or next(loops.running(), None) is not None:
            return
        # The path of a weight begins with its layer. Optimizing an image, as in style transfer, is no training.
        if any(isinstance(one, keras.Variable) and "/" in one.path for one in variables):
            raise NotImplementedError(
                "This script trains with a hand-written loop, which cannot be distributed without changes. Move the "
                f"step into `train_step` and call `fit`, or port the loop as {PORTING_GUIDE} describes."
            )


class _Together(Participant):
    stage = Stage.SCRIPT

    def __init__(self, script: WholeScript, *, aligns: bool):
        self._script, self._aligns = script, aligns

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        turns = self._script.turns
        with contextlib.nullcontext() if turns is None else turns.together():
            yield
            if self._aligns:
                self._script.randomness.align()


class _Callbacks(Participant):
    """Takes turns in the callbacks of `fit`, except in those of a batch."""

    stage = Stage.CALLBACKS

    def __init__(self, turns: Turns):
        self._turns = turns

    def beginning(self) -> contextlib.AbstractContextManager[None]:
        return self._turns.in_callbacks()

    def beginning_epoch(self) -> contextlib.AbstractContextManager[None]:
        return self._turns.in_callbacks()

    def ending_epoch(self, epoch: int, logs: Logs) -> contextlib.AbstractContextManager[None]:
        return self._turns.in_callbacks()

    @contextlib.contextmanager
    def ending(self, logs: Logs) -> Iterator[Logs]:
        with self._turns.in_callbacks():
            yield logs


def _is_elastic(strategy: tf.distribute.Strategy) -> bool:
    return savable(strategy).elastic_job is not None


@functools.cache
def _warn_of_late_configuration(name: str) -> None:
    logging.warning(
        "The script's call of `%s` is ignored, because the strategy has already set up devices and threads. Use "
        "CUDA_VISIBLE_DEVICES or --threads instead.",
        name,
    )
