"""Which program computes the steps of a strategy, under which policy, and who moves it forward?"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from typing import Any

import keras

from tfdist_ext._src.base import compat
from tfdist_ext._src.parameter_server import elastic_setup, policy_choice
from tfdist_ext._src.parameter_server.engine.driver import Driver
from tfdist_ext._src.parameter_server.executions.driver import ExecutionDriver
from tfdist_ext._src.parameter_server.executions.loops import Loops
from tfdist_ext._src.parameter_server.program import occurrences
from tfdist_ext._src.parameter_server.program.round_spans import RoundSpans
from tfdist_ext._src.parameter_server.program.train_program import TrainProgram
from tfdist_ext._src.parameter_server.update_policies.moving import MovableLedger
from tfdist_ext._src.parameter_server.update_policies.policies import (
    Asynchronous,
    BoundedStaleness,
    Synchronous,
)
from tfdist_ext._src.parameter_server.update_policies.rule import Policy
from tfdist_ext._src.parameter_server.whole_step import WholeStepProgram
from tfdist_ext._src.step.analysis.draw_plan import DrawPlan
from tfdist_ext._src.step.analysis.verdict import Verdict
from tfdist_ext._src.step.check import check
from tfdist_ext._src.step.inputs import batches
from tfdist_ext._src.step.keras import analyzed_steps, difference_causes, known_code


def new_driver(
    strategy, program: TrainProgram | WholeStepProgram, version: int, merges: bool = False
) -> Driver:
    """Returns what trains with a program under its policy.

    Args:
        strategy: `ParameterServerStrategy`.
        program: The traced step.
        version: Updates that were applied before.
        merges: Whether pushes may be merged. They are not in a custom loop, where each call is a step.
    """
    policy = _policy(program.policy, merges)

    def make_ledger(version, **options):
        return MovableLedger(policy, **_ledger_options(strategy, version), **options)

    return strategy.extended.make_driver(
        strategy.worker_threads, program, make_ledger, version, strategy.worker_timeout_seconds,
        strategy.patience_seconds,
        merges=merges, warm_start_steps=strategy.warm_start_steps, active=strategy.active_workers,
        evictor=elastic_setup.evictor(strategy.elastic, strategy.active_workers, policy, strategy.too_few_workers),
    )  # fmt: skip


def new_execution_driver(strategy: Any, loops: Loops, version: int, merges: bool) -> ExecutionDriver:
    """Returns the driver that leaves the updates of an execution to the servers; see `new_driver`."""
    policy = _policy(loops.program.policy, merges)
    evictor = elastic_setup.evictor(
        strategy.elastic, strategy.active_workers, policy, strategy.too_few_workers
    )
    return ExecutionDriver(strategy, loops, policy, _ledger_options(strategy, version), evictor)


def _policy(policy: Any, merges: bool) -> Any:
    return dataclasses.replace(policy, late="wait") if may_merge(policy) and not merges else policy


def _ledger_options(strategy: Any, version: int) -> dict[str, Any]:
    return {
        "num_workers": strategy.max_workers,
        "too_few_workers": strategy.too_few_workers,
        "requeue_dropped": strategy.requeue_dropped,
        "fetch_every_steps": strategy.fetch_every_steps,
        "push_every_steps": strategy.push_every_steps,
        "version": version,
    }


def use_driver(strategy, driver: Driver | ExecutionDriver) -> None:
    """Makes a driver the one that trains under a strategy; one that goes on from a checkpoint gets its accounts."""
    if strategy.saved_ledger.has_restored:
        driver.close()
    # The strategy outlives the model, which the driver holds.
    strategy.counts = driver.counts
    strategy.saved_ledger.attach(driver.ledger, driver.lock)


def train_program(
    model,
    strategy,
    policy: Any,
    spec,
    peek: Callable[[], Any],
    for_loops: bool = False,
    spans: Callable[[], RoundSpans] = RoundSpans,
) -> TrainProgram:
    """Returns what computes pushes of a model's `train_step`, for batches of some type; `peek` returns one.

    With `for_loops`, the small variables are its arguments, and pushes stay on the worker; see `Loops`.
    `spans` is called only for rounds of a step that may draw random numbers.
    """
    options = {**training_options(strategy, policy), "merges": may_merge(policy)}
    if (
        not options["may_be_stale"]
        and batches.static_num_rows(spec) is None
        and compat.traces_static_batches(model)
    ):
        analyzed_steps.reject_branches_on_size(
            model,
            "train_step",
            lambda size: analyzed_steps.verdict_of(strategy, model, "train_step", spec, batch_size=size),
            "parameter servers",
        )
    if for_loops:
        options.update(caches=True, sends_at_once=False)
    if options["merges"]:
        options["verdict"] = analyzed_steps.verdict_of(
            strategy, model, "train_step", spec, gradients_only=True
        )
    elif options["round_size"] > 1 and policy.max_staleness:
        options["verdict"] = analyzed_steps.verdict_without_exchange(strategy, model, spec)
    elif options["round_size"] > 1:
        options["verdict"] = _checked_verdict(model, strategy, spec, peek)
    elif not options["may_be_stale"]:
        analyzed_steps.reject_python_draws(strategy, model, spec)
    if options["round_size"] > 1 and _may_draw(model, options["verdict"]):
        options["spans"] = RoundSpans(is_one_batch=True) if policy_choice.divides_batch(policy) else spans()
    _note_differences(
        model, divides_batch=options["round_size"] > 1 and not options["verdict"].needs_whole_batch
    )
    variables = [*model.variables, *model.metrics_variables]

    def program(whole=()):
        return TrainProgram(
            strategy,
            model.train_step,
            spec,
            variables,
            model.metrics,
            trains=True,
            whole=whole,
            model=model,
            **options,
        )

    first = program()
    keeps_copies = options["caches"] or options["compensation"] is not None
    if for_loops or not keeps_copies or not first.plan.large:
        return first
    # Which large variables are read as a whole, and not by rows, shows when the step is traced.
    first.trace(fed_by_chief=True)
    return program(first.traced.pulled.large_read)


def _may_draw(model: keras.Model, verdict: Verdict) -> bool:
    if verdict.draws is None:
        return not verdict.needs_whole_batch
    return (
        any(map(known_code.is_seed, model.variables))
        if verdict.draws.is_implied
        else verdict.draws != DrawPlan()
    )


def _note_differences(model: keras.Model, divides_batch: bool) -> None:
    if divides_batch:
        difference_causes.note_loss_scaling(model.optimizer, difference_causes.compute_dtypes(model))
    difference_causes.note_transfer(model.distribute_strategy)
    occurrences.note_summed(model)


def _checked_verdict(model: keras.Model, strategy: Any, spec: Any, peek: Callable[[], Any]) -> Verdict:
    verdict = analyzed_steps.verdict_of(strategy, model, "train_step", spec)
    if not check.applies_to(model, "train_step"):
        return verdict
    difference, skipped = check.run(model, "train_step", verdict, peek)
    if skipped:
        check.report_skipped(model, "train_step", verdict, skipped)
    if difference:
        return check.after_difference(verdict, difference, batches.static_num_rows(spec) is not None)
    return verdict


def training_options(strategy, policy: Any) -> dict:
    """Returns the keyword arguments of a `TrainProgram` that follow from the strategy and a policy."""
    num_spare = (
        policy.num_backup_workers if isinstance(policy, Synchronous) and not policy.divide_batch else 0
    )
    always_admitted = isinstance(policy, (Asynchronous, Synchronous)) and not num_spare
    caches = strategy.fetch_every_steps > 1 or strategy.push_every_steps > 1
    counts_versions = isinstance(policy, Synchronous) or (
        isinstance(policy, BoundedStaleness) and policy.clock == "version"
    )
    return {
        "policy": policy,
        "may_be_stale": caches or not counts_versions or policy.max_staleness > 0,
        "sends_at_once": always_admitted and strategy.push_every_steps == 1 and not strategy.local_steps,
        "caches": caches,
        "steps_locally": strategy.local_steps,
        "compensation": strategy.delay_compensation,
        "round_size": strategy.max_workers - num_spare if isinstance(policy, Synchronous) else 1,
    }


def may_merge(policy: Policy) -> bool:
    """Returns whether a policy merges pushes of one version."""
    return isinstance(policy, BoundedStaleness) and policy.merges
