"""Trains one model under several update policies."""

from __future__ import annotations

import contextlib
import dataclasses
import gc
import io
import itertools
import math
import random
import re
import statistics
import sys
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from typing import Any, TypeAlias

import keras
import numpy as np
import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.cluster.servers.in_process import quiet_servers
from tfdist_ext._src.parameter_server.in_process_cluster import in_process
from tfdist_ext._src.parameter_server.strategy import ParameterServerStrategy
from tfdist_ext._src.tools.diagnostics.policies.results import PolicyComparison
from tfdist_ext._src.tools.diagnostics.policies.run import PolicyRun
from tfdist_ext._src.tools.diagnostics.policies.schedule import Schedule
from tfdist_ext._src.tools.diagnostics.policies.training import ModelFn, Trainer

_DEFAULT_VALIDATION_BATCHES = 16
_Source: TypeAlias = "tf.data.Dataset | Callable[[], tf.data.Dataset]"
_Rates: TypeAlias = "float | Sequence[float] | None"


def compare_policies(
    model_fn: ModelFn | Mapping[str, ModelFn],
    dataset: _Source,
    policies: Sequence[Any] | Mapping[str, Any],
    *,
    validation_data: _Source | None = None,
    learning_rates: _Rates | Mapping[str, _Rates] = None,
    num_batches: int | None = None,
    num_workers: int = 4,
    step_seconds: float = 0.0,
    jitter_seconds: float = 0.0,
    straggler_factor: float = 1.0,
    straggler_from: float = 0.0,
    clock: str | None = None,
    evaluate_every_seconds: float | None = None,
    seeds: Sequence[int] = (1,),
    cluster: tf.distribute.cluster_resolver.ClusterResolver | None = None,
    verbose: bool | None = None,
) -> PolicyComparison:
    """Trains a model under each update policy, and records its loss and metrics against time and steps.

    Runs on: one process, which starts its own cluster; or, with `cluster`, on every task.

    All policies start from the same weights and apply the same number of batches. Times exclude tracing and
    validation. Existing models, datasets and random seeds are unaffected by the default cluster.

    Args:
        model_fn: Returns a new compiled model for each run. To vary the optimizer, pass a dictionary of such
            functions by label, whose initial weights depend only on the seed.
        dataset: Batches for `fit`, or a function that returns them. They are read in epochs, as many as needed.
            The function is called for each run, so that all policies see the same shuffled order.
            With a `cluster` of separate tasks, create the dataset's variables and lookup tables in that function.
        policies: Update policies, or a dictionary of them by label. None stands for one device, and
            `Synchronous(divide_batch=True)` is the default of `fit`. A dictionary in place of a policy holds
            arguments of `ParameterServerStrategy`.
        validation_data: Finite batches on which the model is evaluated, or a function as above. They are kept in
            memory. Defaults to the first 16 of `dataset`.
        learning_rates: A rate, a list of rates to try, or a dictionary of either by label. Each policy keeps the rate
            with the lowest mean final loss over the seeds. The rate is passed to `model_fn` if that has a parameter
            `learning_rate`, and is otherwise set on the optimizer.
        num_batches: Batches that each policy applies; its last update may add more. Defaults to one epoch.
        num_workers: Workers of the default cluster.
        step_seconds: The simulated time of one batch on one worker. A part of a batch takes its share of that.
        jitter_seconds: The mean of an exponentially distributed time that is added to each batch, and in full to
            each part of a divided one.
        straggler_factor: Multiplies `step_seconds` on the last worker.
        straggler_from: Fraction of `num_batches` after which that worker becomes slow.
        clock: "simulated" orders the pushes and computes times from the arguments above, whatever the speed of this
            machine. "wall" measures real time, and adds those times as sleeps. Defaults to "simulated" with
            `step_seconds`, unless `cluster` is given or a policy is elastic.
        evaluate_every_seconds: Training time between evaluations. By default, there are about 25, evenly spaced in
            batches. The wall clock keeps at most 2 GiB of weights for them.
        seeds: Each policy and rate runs once per seed, which is passed to `keras.utils.set_random_seed`.
        cluster: The resolver of a running cluster, such as `tf.distribute.cluster_resolver.TFConfigClusterResolver()`.
        verbose: Whether to show a progress bar. Defaults to True in a notebook or terminal.

    Returns:
        The results. `print` them for a table and a summary, or call `plot`.

    Raises:
        TypeError: A dataset is not a `tf.data.Dataset`, or `model_fn` is not a function that returns a model.
        ValueError: An argument is invalid, or the model is not compiled.

    Example:
        >>> policies = [tfdist_ext.Synchronous(divide_batch=True), tfdist_ext.Asynchronous()]  # doctest: +SKIP
        >>> compare_policies(make_model, dataset, policies, step_seconds=0.1).plot()  # doctest: +SKIP
    """
    if not seeds:
        raise ValueError(f"Argument `seeds` must not be empty; received {seeds!r}.")
    arguments = _strategy_arguments(policies)
    model_fns = _by_label("model_fn", model_fn, arguments, _checked_function)
    rates = _by_label("learning_rates", learning_rates, arguments, _checked_rates)
    clock = _choose_clock(clock, step_seconds > 0 and cluster is None, arguments)
    if cluster is None and any(one is not None for one in arguments.values()):
        cluster = in_process(num_workers)

    def create_strategy(label: str) -> ParameterServerStrategy | None:
        return None if (one := arguments[label]) is None else ParameterServerStrategy(cluster, **one)

    for label in arguments:  # Reports an invalid policy before any training.
        create_strategy(label)
    source, dataset = dataset, _open("dataset", dataset)
    schedule = Schedule(
        num_batches=_epoch_length(dataset) if num_batches is None else num_batches,
        clock=clock,
        step_seconds=step_seconds,
        jitter_seconds=jitter_seconds,
        straggler_factor=straggler_factor,
        straggler_from=straggler_from,
        evaluate_every_seconds=evaluate_every_seconds,
    )
    validation = _validation_batches(dataset, validation_data)
    trials = [(label, rate) for label in arguments for rate in rates[label]]
    progress = _progress_bar(len(seeds) * len(trials), verbose)
    runs: list[PolicyRun] = []
    with quiet_servers(), _keeping_seeds():
        for seed in seeds:
            for function, group in itertools.groupby(trials, lambda trial: model_fns[trial[0]]):
                trainer = None
                for label, rate in group:
                    trainer = trainer or Trainer(function, rate, seed, dataset, validation)
                    data = _of_run(source, seed)
                    runs.append(trainer.train(label, rate, create_strategy(label), data, schedule))
                    progress.add(1)
        gc.collect()  # Frees the variables on the servers.
    return _with_best_rates([_with_names_of(runs[0], run) for run in runs], rates)


def _with_names_of(first: PolicyRun, run: PolicyRun) -> PolicyRun:
    """Undoes Keras' numbering of default names, which calls one metric `auc` in one model and `auc_3` in another."""

    def key(name: str) -> tuple[str, list[int]]:
        return re.sub(r"_\d+", "", name), list(map(int, re.findall(r"_(\d+)", name)))

    names, own = sorted(first.metrics, key=key), sorted(run.metrics, key=key)
    if [key(name)[0] for name in names] != [key(name)[0] for name in own]:
        return run
    return dataclasses.replace(
        run, metrics={name: run.metrics[old] for name, old in zip(names, own, strict=True)}
    )


def _with_best_rates(runs: list[PolicyRun], rates: Mapping[str, list[float | None]]) -> PolicyComparison:
    def loss(trial: tuple[str, float | None]) -> float:
        # A median would hide a seed that diverged.
        return statistics.fmean(run.final_loss for run in runs if (run.label, run.learning_rate) == trial)

    best = dict(min(((label, rate) for rate in tried), key=loss) for label, tried in rates.items())
    return PolicyComparison(
        tuple(run for run in runs if run.learning_rate == best[run.label]),
        tuple(run for run in runs if run.learning_rate != best[run.label]),
    )


@contextlib.contextmanager
def _keeping_seeds() -> Iterator[None]:
    with contextlib.ExitStack() as stack, compat.keeping_global_seeds():
        stack.callback(random.setstate, random.getstate())
        stack.callback(np.random.set_state, np.random.get_state())
        yield


def _progress_bar(num_runs: int, verbose: bool | None) -> keras.utils.Progbar:
    if verbose is None:
        verbose = "ipykernel" in sys.modules or (isinstance(sys.stdout, io.IOBase) and sys.stdout.isatty())
    bar = keras.utils.Progbar(num_runs, verbose=1 if verbose else 0, unit_name="run")
    bar.update(0)
    return bar


def _choose_clock(
    clock: str | None, may_simulate: bool, arguments: Mapping[str, dict[str, Any] | None]
) -> str:
    is_elastic = any(one and one.get("elastic") for one in arguments.values())
    if clock == "simulated" and is_elastic:
        raise ValueError('Elastic policies time their workers in real time. Pass `clock="wall"`.')
    return clock or ("simulated" if may_simulate and not is_elastic else "wall")


def _by_label(name: str, value: Any, labels: Collection[str], check: Callable[[Any], Any]) -> dict[str, Any]:
    if not isinstance(value, Mapping):
        return dict.fromkeys(labels, check(value))
    if unknown := [label for label in value if label not in labels]:
        raise ValueError(
            f"Argument `{name}` has the unknown label {unknown[0]!r}; the labels are {list(labels)}."
        )
    return {label: check(value.get(label)) for label in labels}


def _checked_function(model_fn: Any) -> ModelFn:
    if isinstance(model_fn, keras.Model) or not callable(model_fn):
        raise TypeError(
            "Argument `model_fn` must be a function that returns a new compiled model, or a dictionary with one for "
            f"every label; received {model_fn!r}."
        )
    return model_fn


def _checked_rates(value: Any) -> list[float | None]:
    if value is None:
        return [None]
    rates = np.atleast_1d(value).tolist()
    if not rates or not all(isinstance(rate, int | float) and 0 < rate < math.inf for rate in rates):
        raise ValueError(f"Argument `learning_rates` must hold positive numbers; received {value!r}.")
    return list(dict.fromkeys(map(float, rates)))


def _strategy_arguments(policies: Sequence[Any] | Mapping[str, Any]) -> dict[str, dict[str, Any] | None]:
    if not isinstance(policies, Sequence | Mapping) or not policies:
        raise ValueError(
            f"Argument `policies` must be a non-empty list or dictionary; received {policies!r}."
        )
    if not isinstance(policies, Mapping):
        labeled = {"One device" if policy is None else str(policy): policy for policy in policies}
        if len(labeled) < len(policies):
            raise ValueError("Two `policies` have the same name. Pass a dictionary of policies by label.")
        policies = labeled
    return {
        label: policy if policy is None or isinstance(policy, dict) else {"update_policy": policy}
        for label, policy in policies.items()
    }


def _open(name: str, source: _Source) -> tf.data.Dataset:
    dataset = source() if callable(source) else source
    if not isinstance(dataset, tf.data.Dataset):
        raise TypeError(
            f"Argument `{name}` must be a batched tf.data.Dataset; received {type(dataset).__name__}. For arrays, use "
            "`tf.data.Dataset.from_tensor_slices((x, y)).batch(32)`."
        )
    compat.move_to_current_job(dataset)
    try:
        is_empty = next(iter(dataset), None) is None
    except tf.errors.OpError as error:
        if "/job:localhost" not in error.message or "/job:chief" not in error.message:
            raise
        raise ValueError(
            f"Argument `{name}` uses a variable, lookup table or Python function that was created before the cluster "
            "started, which TensorFlow cannot reach afterwards. Pass a function that creates them and the dataset."
        ) from error
    if is_empty:
        raise ValueError(f"Argument `{name}` is empty.")
    return dataset


def _of_run(source: _Source, seed: int) -> tf.data.Dataset:
    """Calls a function again, because a shuffle that has been read continues with other orders."""
    keras.utils.set_random_seed(seed)
    dataset = source() if callable(source) else source
    compat.move_to_current_job(dataset)
    return dataset


def _epoch_length(dataset: tf.data.Dataset) -> int:
    if dataset.cardinality() < 0:
        raise ValueError("Pass `num_batches`: the length of `dataset` is unknown or infinite.")
    return int(dataset.cardinality())


def _validation_batches(dataset: tf.data.Dataset, source: _Source | None) -> tf.data.Dataset:
    batches = (
        dataset.take(_DEFAULT_VALIDATION_BATCHES) if source is None else _open("validation_data", source)
    )
    if batches.cardinality() == tf.data.INFINITE_CARDINALITY:
        raise ValueError("Argument `validation_data` is infinite. Limit it with `take`.")
    # The cache gives every evaluation the same examples.
    return batches.cache()
