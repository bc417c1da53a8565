"""Trains one model under several update policies."""

from __future__ import annotations

import functools
from collections.abc import Callable, Mapping, Sequence
from typing import Any, TypeAlias

import keras
import tensorflow as tf

from tfdist_ext import cluster as cluster_lib
from tfdist_ext import compat
from tfdist_ext.diagnostics.policies.loss_curve import LossCurve, Schedule
from tfdist_ext.diagnostics.policies.results import PolicyComparison
from tfdist_ext.diagnostics.policies.run import PolicyRun
from tfdist_ext.parameter_server.engine.delayed_push_job import DelayedPushJob
from tfdist_ext.parameter_server.strategy import ParameterServerStrategy

_DEFAULT_VALIDATION_BATCHES = 16
_Source: TypeAlias = "tf.data.Dataset | Callable[[], tf.data.Dataset]"


def compare_policies(
    model_fn: Callable[[], keras.Model],
    dataset: _Source,
    policies: Sequence[Any] | Mapping[str, Any],
    *,
    validation_data: _Source | None = None,
    num_batches: int | None = None,
    num_workers: int = 4,
    step_seconds: float = 0.0,
    straggler_factor: float = 1.0,
    straggler_from: float = 0.0,
    evaluate_every_seconds: float | None = None,
    seeds: Sequence[int] = (1,),
    cluster: tf.distribute.cluster_resolver.ClusterResolver | None = None,
) -> PolicyComparison:
    """Trains a model under each update policy, and records its loss against time and steps, with staleness.

    Runs on: one process, which starts its own cluster; or, with `cluster`, on every task.

    All policies start from the same weights and apply the same number of batches. The clock starts at the first
    update, after tracing, and pauses while the chief evaluates a copy of the model. Each worker may finish its current
    batch during a pause.

    The workers of the default cluster share this machine's cores. To compare times as on separate machines, set
    `step_seconds` well above the time of a real step.

    Args:
        model_fn: Returns a new compiled model. It is called in each strategy's scope, and once per seed outside.
        dataset: Batches for `fit`, each for one worker. It is repeated as needed. If it uses variables, lookup
            tables or Python functions, pass a function that creates them and the dataset once the cluster runs.
        policies: Update policies, or a dictionary of them by label. None stands for one device. A dictionary in place
            of a policy holds arguments of `ParameterServerStrategy`.
        validation_data: Finite batches on which the loss is evaluated, or a function as above. They are kept in
            memory. Defaults to the first 16 of `dataset`.
        num_batches: Batches that each policy applies; its last update may add more. Defaults to one epoch.
        num_workers: Workers of the default cluster. A process can have only one cluster.
        step_seconds: Simulated computation that is added to each batch.
        straggler_factor: Multiplies `step_seconds` on the last worker.
        straggler_from: Fraction of `num_batches` after which that worker becomes slow.
        evaluate_every_seconds: Training time between evaluations. By default, there are about 25, evenly spaced in
            batches.
        seeds: Each policy runs once per seed, which is passed to `keras.utils.set_random_seed`.
        cluster: The resolver of a running cluster, such as `tf.distribute.cluster_resolver.TFConfigClusterResolver()`.

    Returns:
        The results. `print` them for a table, or call `plot`.

    Raises:
        TypeError: A dataset is not a `tf.data.Dataset`, or `model_fn` is not a function that returns a model.
        ValueError: An argument is invalid, or the model is not compiled.

    Example:
        >>> policies = [tfdist_ext.Synchronous(), tfdist_ext.Asynchronous()]  # doctest: +SKIP
        >>> compare_policies(make_model, dataset, policies).plot()  # doctest: +SKIP
    """
    if isinstance(model_fn, keras.Model) or not callable(model_fn):
        raise TypeError(
            f"Argument `model_fn` must be a function that returns a new compiled model; received {model_fn!r}."
        )
    if not seeds:
        raise ValueError(f"Argument `seeds` must not be empty; received {seeds!r}.")
    arguments = _strategy_arguments(policies)
    if cluster is None and any(one is not None for one in arguments.values()):
        cluster = cluster_lib.in_process(num_workers)
    # Creating every strategy first reports an invalid policy before any training.
    strategies = {
        label: None if one is None else ParameterServerStrategy(cluster, **one)
        for label, one in arguments.items()
    }
    dataset = _open("dataset", dataset)
    schedule = Schedule(
        num_batches=_epoch_length(dataset) if num_batches is None else num_batches,
        step_seconds=step_seconds,
        straggler_factor=straggler_factor,
        straggler_from=straggler_from,
        evaluate_every_seconds=evaluate_every_seconds,
    )
    validation = _validation_batches(dataset, validation_data)
    runs = []
    for seed in seeds:
        keras.utils.set_random_seed(seed)
        copy = _built(model_fn, dataset)
        initial_weights = copy.get_weights()
        for label, strategy in strategies.items():
            keras.utils.set_random_seed(seed)
            with (strategy or tf.distribute.get_strategy()).scope():
                model = _built(model_fn, dataset)
            if model is copy:
                raise ValueError(
                    "Argument `model_fn` returned the same model twice. Create a new one in each call."
                )
            model.set_weights(initial_weights)
            curve = LossCurve(schedule, strategy, copy, validation)
            if strategy is not None:
                strategy.extended.make_push_job = functools.partial(DelayedPushJob, curve.delay_seconds)
            model.fit(
                dataset.repeat(),
                steps_per_epoch=schedule.num_batches,
                callbacks=[curve],
                shuffle=False,
                verbose=0,
            )
            runs.append(
                PolicyRun(label, seed, tuple(curve.points), curve.straggler_seconds, curve.statistics)
            )
    return PolicyComparison(tuple(runs))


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


def _built(model_fn: Callable[[], keras.Model], dataset: tf.data.Dataset) -> keras.Model:
    model = model_fn()
    if not isinstance(model, keras.Model):
        raise TypeError(f"Argument `model_fn` must return a Keras model; it returned {model!r}.")
    if not model.compiled:
        raise ValueError("Argument `model_fn` returned a model that is not compiled. Call `compile` in it.")
    if not model.built:
        features, _, _ = keras.utils.unpack_x_y_sample_weight(dataset.element_spec)
        try:
            model(tf.nest.map_structure(_symbolic, features))
        except Exception as error:
            raise ValueError(
                "Argument `model_fn` returned a model without weights, and calling it on the first component of "
                "`dataset` failed. Build the model in `model_fn`."
            ) from error
    return model


def _symbolic(spec: tf.TypeSpec) -> keras.KerasTensor:
    return keras.KerasTensor(
        (None, *spec.shape[1:]),
        spec.dtype.name,
        sparse=isinstance(spec, tf.SparseTensorSpec),
        ragged=isinstance(spec, tf.RaggedTensorSpec),
    )
