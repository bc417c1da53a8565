"""Ensures that a script which can create its own strategy trains one model, with the results of one device."""

from __future__ import annotations

import sys
import traceback
from collections.abc import Callable
from typing import Any, NoReturn

import tensorflow as tf

from tfdist_ext._src.base import compat, errors
from tfdist_ext._src.step.keras import trainer
from tfdist_ext._src.step.loop import loop as loops
from tfdist_ext._src.synchronous.tpu import strategy as tpu
from tfdist_ext._src.tools.scripts import whole_script
from tfdist_ext._src.tools.scripts.files import call_sites
from tfdist_ext._src.tools.scripts.source import Script

_OF_A_CLUSTER = (tf.distribute.MultiWorkerMirroredStrategy, tf.distribute.ParameterServerStrategy)
_OF_A_TPU = (tf.distribute.TPUStrategy, tf.distribute.experimental.TPUStrategy)


def use_exact_step_on_tpus() -> None:
    """Makes the `tf.distribute.TPUStrategy` that a script creates act as this package's."""

    def adopt(strategy: tf.distribute.Strategy, extended: tf.distribute.StrategyExtended) -> None:
        if isinstance(strategy, _OF_A_TPU) and not isinstance(strategy, tpu.TPUStrategy):
            tpu.adopt(strategy, extended)

    compat.before_new_strategies(adopt)


class SeparateTraining:
    """Stops a job of several tasks if each trains its own model.

    A script may train a baseline before it uses its strategy. While it can still do that, the error waits for its end.

    Args:
        script: The script.
    """

    def __init__(self, script: Script):
        self._script, self._line = script, ""
        self._has_created_cluster = self._has_used_cluster = False
        compat.before_new_strategies(self._watch)
        trainer.join_every_loop(self._check_loop)
        if script.strategies:
            compat.replace(compat.KerasBaseOptimizer, "apply", self._checking_updates, layer=1)

    def check_end(self) -> None:
        """Raises `ClusterSpecError` if the script has trained, and never used a strategy for the cluster."""
        if self._line and not self._has_used_cluster:
            self._reject()

    def _watch(self, strategy: tf.distribute.Strategy, _: tf.distribute.StrategyExtended) -> None:
        if isinstance(strategy, _OF_A_CLUSTER):
            original, self._has_created_cluster = strategy.scope, True

            def scope() -> Any:
                self._has_used_cluster = True
                return original()

            strategy.scope = scope

    def _check_loop(self, loop: loops.Loop) -> tuple[()]:
        if loop.kind in ("fit", "train_on_batch") and not isinstance(
            compat.strategy_of(loop.model), _OF_A_CLUSTER
        ):
            self._check()
        return ()

    def _checking_updates(self, original: Callable[..., Any]) -> Callable[..., Any]:
        def apply(*args: Any, **kwargs: Any) -> Any:
            if not isinstance(tf.distribute.get_strategy(), _OF_A_CLUSTER):
                self._check()
            return original(*args, **kwargs)

        return tf.autograph.experimental.do_not_convert(apply)

    def _check(self) -> None:
        whole = whole_script.current
        if self._has_used_cluster or self._line or (whole is not None and whole.is_in_scope):
            return
        stack = list(traceback.walk_stack(sys._getframe()))
        self._line = call_sites.line_in(stack) or self._script.path
        lines = [line for frame, line in stack if frame.f_code.co_filename == self._script.code.co_filename]
        is_in_module = self._has_created_cluster and not self._script.strategies
        if not (is_in_module or self._script.may_use_cluster_after(lines)):
            self._reject()

    def _reject(self) -> NoReturn:
        cause = "the script has replaced the one that `tfdist-ext train` created"
        if self._script.strategies:
            cause = f"`tfdist-ext train` creates no strategy for a script that calls `{min(self._script.strategies)}`"
        raise errors.ClusterSpecError(
            f"Each task would train a separate model at {self._line}. The model has no multi-worker strategy, because "
            f"{cause}. Remove the script's strategy, build the model in the scope of "
            "`tfdist_ext.MultiWorkerMirroredStrategy`, or start one task with --workers 1."
        )
