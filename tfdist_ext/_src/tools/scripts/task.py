"""Runs a script as one task of `tfdist-ext train`."""

from __future__ import annotations

import functools
import logging as python_logging
import sys
import traceback

import tensorflow as tf
from absl import logging

from tfdist_ext._src.base import process_exit
from tfdist_ext._src.checkpoint.copies.second_copy import SecondCopy
from tfdist_ext._src.cluster import environment
from tfdist_ext._src.cluster.checks import program
from tfdist_ext._src.cluster.lifecycle import elastic_launch
from tfdist_ext._src.cluster.specification import ClusterSpecification
from tfdist_ext._src.collectives import lines
from tfdist_ext._src.step.keras import trainer
from tfdist_ext._src.step.loop.loop import Loop
from tfdist_ext._src.synchronous import process_groups
from tfdist_ext._src.tools.scripts import (
    checkpoints,
    own_strategies,
    replacement,
    seeds,
    shared_warnings,
    standard_input,
    whole_script,
)
from tfdist_ext._src.tools.scripts.request import Request
from tfdist_ext._src.tools.scripts.source import Script
from tfdist_ext._src.tools.strategies.from_environment import strategy_from_environment

_SHARD_BYTES = 256 << 10


class Task:
    """Sets up the strategy, the seed and the checkpoints. On the servers and workers of parameter servers, it serves.

    Args:
        script: The script.
        request: The options.
        cluster: The tasks of the job.
    """

    def __init__(self, script: Script, request: Request, cluster: ClusterSpecification):
        self._script, self._request, self._cluster = script, request, cluster
        self._whole: whole_script.WholeScript | None = None
        self._second_copy: SecondCopy | None = None
        program.declare(script.code.co_filename, request.arguments, request.compared_flags)
        standard_input.share()
        handlers = list(python_logging.root.handlers)
        if script.strategies:
            self._keep_own_strategy()
        else:
            self._distribute()
        if request.match_single_device:
            own_strategies.use_exact_step_on_tpus()
        has_peers = cluster.world_size > 1 or cluster.has_parameter_servers
        self._separate = own_strategies.SeparateTraining(script) if has_peers else None
        trainer.join_every_loop(self._check_loop)
        if request.checkpoints is not None:
            checkpoints.resume_every_fit(
                request.checkpoints,
                every_steps=request.every_steps,
                every_seconds=request.every_seconds,
                incremental=request.incremental,
                second_copy=self._second_copy,
            )
        # absl adds a handler when it first logs, which would disable the script's `logging.basicConfig`.
        python_logging.root.handlers[:] = handlers

    def _keep_own_strategy(self) -> None:
        if self._request.is_seed_given:
            seeds.set_everywhere(self._request.seed)

    def _distribute(self) -> None:
        request, cluster = self._request, self._cluster
        partitioner = None
        if request.shard_weights and cluster.has_parameter_servers:
            partitioners = tf.distribute.experimental.partitioners
            partitioner = partitioners.MinSizePartitioner(_SHARD_BYTES, len(cluster.jobs["ps"]))
        strategy = strategy_from_environment(
            update_policy=request.update_policy,
            shard_optimizer=request.shard_optimizer,
            shard_weights=request.shard_weights,
            shard_tables=request.shard_tables,
            shares=request.shares,
            match_single_device=request.match_single_device,
            variable_partitioner=partitioner,
        )
        place = elastic_launch.replaced()
        seed = self._start_run(strategy) if place is None else place["seed"]
        self._whole = whole_script.WholeScript(
            strategy, seed, takes_turns=request.takes_turns, checkpoints=request.checkpoints
        )
        shared_warnings.compare_warnings(whole_script.fixed_group(strategy))
        turns, is_offered = self._whole.turns, environment.variable(environment.REPLACEMENT)
        # The survivors divide batches in another way, which fixed shares rule out.
        is_exact = request.shares in (None, "auto") and request.match_single_device
        is_sharded = request.shard_optimizer or request.shard_weights or request.shard_tables
        if is_offered and is_exact and not is_sharded and turns and request.checkpoints is not None:
            replacement.Replacements(strategy, turns, seed)
        self._whole.enter_scope()
        seeds.set_everywhere(seed)

    def _start_run(self, strategy: tf.distribute.Strategy) -> int:
        """Collects the checkpoints, and returns the seed."""
        request, cluster = self._request, self._cluster
        if request.checkpoints is not None:
            self._second_copy = checkpoints.collect(strategy, request.checkpoints)  # With the seed.
        seed = seeds.agree(
            whole_script.fixed_group(strategy),
            request.seed,
            is_given=request.is_seed_given,
            directory=request.checkpoints,
        )
        if cluster.is_chief:
            sys.stderr.write(f"[tfdist-ext] {_describe(strategy, cluster)}, --seed {seed}\n")
        return seed

    def run(self) -> None:
        """Runs the script. Its exception or `SystemExit` passes through."""
        turns = None if self._whole is None else self._whole.turns
        if turns is not None:
            # The launcher reports the leader's code, but a scheduler that restarts single tasks must see all fail.
            process_exit.register(
                process_exit.Stage.NOTIFY_PEERS,
                lambda: turns.exit(0 if self._request.is_local else process_exit.code()),
            )
            turns.part()
        elif self._whole is not None and self._request.takes_turns:
            self._whole.prepare_alone(self._script.code.co_filename)
        try:
            self._script.run(self._request.arguments)
        except BaseException as error:
            if (group := process_groups.latest_group()) is not None:
                group.lines.remember(lines.line_in(list(traceback.walk_tb(error.__traceback__))[::-1]))
            if isinstance(error, SystemExit) and not error.code:
                self._finish()
            elif turns is not None and not isinstance(error, SystemExit):
                turns.explain(error)
            raise
        self._finish()
        whole = self._whole
        if whole is not None and whole.is_in_scope and whole.is_distributed and not whole.has_run_a_loop:
            logging.warning(
                "Nothing was distributed: the script called no `fit`, `evaluate` or `predict` of Keras 3."
            )

    def _finish(self) -> None:
        if self._separate is not None:
            self._separate.check_end()
        if self._whole is not None and self._whole.turns is not None:
            self._whole.turns.finish()

    def _check_loop(self, loop: Loop) -> tuple[()]:
        backend = environment.variable(environment.KERAS_BACKEND)
        if backend not in (None, "tensorflow"):
            _warn_once(f"The script selects the Keras backend {backend!r}, but runs on TensorFlow.")
        return ()


def _describe(strategy: tf.distribute.Strategy, cluster: ClusterSpecification) -> str:
    if cluster.has_parameter_servers:
        counts = {"worker": len(cluster.jobs["worker"]), "parameter server": len(cluster.jobs["ps"])}
    elif cluster.world_size > 1:
        counts = {"worker": cluster.world_size}
    else:
        device = "TPU core" if isinstance(strategy, tf.distribute.TPUStrategy) else "device"
        counts = {"worker": 1, device: strategy.num_replicas_in_sync}
    return ", ".join(f"{count} {name}{'s' * (count > 1)}" for name, count in counts.items())


@functools.cache
def _warn_once(message: str) -> None:
    logging.warning("%s", message)
