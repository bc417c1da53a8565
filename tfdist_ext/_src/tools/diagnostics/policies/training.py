"""Creates and trains the models of a comparison."""

from __future__ import annotations

import concurrent.futures
import contextlib
import functools
import gc
import inspect
from collections.abc import Callable, Iterator
from typing import Any

import keras
import numpy as np
import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.cluster.servers.in_process import runs_in_this_process
from tfdist_ext._src.parameter_server import policy_choice, stability
from tfdist_ext._src.parameter_server.engine.paced_drivers import SimulatedDriver, SleepingDriver
from tfdist_ext._src.parameter_server.strategy import ParameterServerStrategy
from tfdist_ext._src.step.keras import differences, known_code
from tfdist_ext._src.tools.diagnostics.policies.loss_curve import LossCurve
from tfdist_ext._src.tools.diagnostics.policies.run import Point, PolicyRun
from tfdist_ext._src.tools.diagnostics.policies.schedule import RunClock, Schedule

ModelFn = Callable[..., keras.Model]


class Trainer:
    """Trains models from the initial weights of one seed, and evaluates them in a copy on the chief."""

    def __init__(
        self,
        model_fn: ModelFn,
        rate: float | None,
        seed: int,
        dataset: tf.data.Dataset,
        validation: tf.data.Dataset,
    ):
        self._model_fn, self._seed, self._dataset, self._validation = model_fn, seed, dataset, validation
        self._takes_rate = "learning_rate" in inspect.signature(model_fn).parameters
        self._copy = self._create(None, rate)
        self._initial_weights = self._copy.get_weights()
        self._shared = _shared_variables(self._copy, self._create(None, rate))
        if self._shared:
            self._evaluate(self._initial_weights)  # Traces the copy with its own variables.

    def train(
        self,
        label: str,
        rate: float | None,
        strategy: ParameterServerStrategy | None,
        dataset: tf.data.Dataset,
        schedule: Schedule,
    ) -> PolicyRun:
        """Returns the run of a new model."""
        model = self._create(strategy, rate)
        if rate is not None and not self._takes_rate:
            _set_rate(model.optimizer, rate)
        model.set_weights(self._initial_weights)
        differences.record_of(model).is_silent = True
        clock = RunClock(schedule, self._seed, None if strategy is None else strategy.max_workers)
        curve = LossCurve(clock, strategy, self._evaluate)
        is_simulated = schedule.clock == "simulated"
        if strategy is not None or is_simulated:
            model.steps_per_execution = 1
        if strategy is not None:
            _check_own_metrics(model, self._copy)
            strategy.extended.make_driver = functools.partial(
                SimulatedDriver if is_simulated else SleepingDriver, clock
            )
        gc.collect()  # Freeing the graphs of earlier runs takes seconds, in which it would block a worker's thread.
        with _borrowing(self._shared, model.distribute_strategy):
            # The callback ends the run, and every epoch applies at least one batch.
            model.fit(dataset, epochs=schedule.num_batches, callbacks=[curve], shuffle=False, verbose=0)
        if clock.num_applied < schedule.num_batches:
            raise ValueError(
                f"Argument `dataset` ended after {clock.num_applied} batches under {label!r}. It must be repeatable."
            )
        points = curve.snapshots
        return PolicyRun(
            label,
            self._seed,
            tuple(
                Point(clock.training_seconds(p.reading, p.batches), p.steps, p.batches, p.logs["loss"])
                for p in points
            ),
            clock.training_seconds(*clock.slow_since) if clock.slow_since else None,
            curve.statistics,
            learning_rate=rate,
            num_workers=clock.num_workers,
            metrics={name: tuple(p.logs[name] for p in points) for name in points[0].logs if name != "loss"},
            clock=schedule.clock,
            distortion=_distortion(clock, curve, strategy),
            instability=None if strategy is None else stability.risk_of(model, strategy),
            divides_batch=strategy is not None and policy_choice.divides_batch(strategy.update_policy),
        )

    def _create(self, strategy: ParameterServerStrategy | None, rate: float | None) -> keras.Model:
        keras.utils.set_random_seed(self._seed)
        with (strategy or tf.distribute.get_strategy()).scope():
            model = self._model_fn(
                **({"learning_rate": rate} if rate is not None and self._takes_rate else {})
            )
            _build(model, self._dataset)
        return model

    def _evaluate(self, weights: list[np.ndarray]) -> dict[str, float]:
        def evaluate() -> dict[str, Any]:
            self._copy.set_weights(weights)
            return self._copy.evaluate(self._validation, verbose=0, return_dict=True)

        # A new thread is outside the strategy's scope, as the copy is.
        with concurrent.futures.ThreadPoolExecutor(1) as thread:
            logs = thread.submit(evaluate).result()
        if "loss" not in logs:
            raise ValueError(f'The model\'s `test_step` must return a "loss"; it returned {sorted(logs)}.')
        return {name: float(value) for name, value in logs.items() if np.ndim(value) == 0}


def _distortion(clock: RunClock, curve: LossCurve, strategy: ParameterServerStrategy | None) -> str | None:
    if (
        curve.statistics is not None
        and curve.statistics["total"]["lost"]
        and clock.schedule.clock == "simulated"
    ):
        return "A worker failed or exceeded `worker_timeout_seconds` during the simulation. Run it again."
    shares_host = strategy is not None and runs_in_this_process(strategy.specification)
    return clock.distortion(curve.snapshot_seconds, shares_host)


def _set_rate(optimizer: keras.Optimizer, rate: float) -> None:
    optimizers = compat.innermost_optimizers(optimizer)
    if len(optimizers) > 1 or not isinstance(optimizers[0].learning_rate, keras.Variable):
        raise ValueError(
            "Argument `learning_rates` cannot replace a schedule or the rates of several optimizers. Give `model_fn` "
            "a parameter `learning_rate`, and create them from it."
        )
    optimizers[0].learning_rate = rate


def _shared_variables(first: keras.Model, second: keras.Model) -> list[keras.Variable]:
    """Returns the variables that two new models have in common, such as those of adapted or frozen layers."""
    if first is second:
        raise ValueError("Argument `model_fn` returned the same model twice. Create a new one in each call.")
    known = set(map(id, [*first.variables, *first.optimizer.variables]))
    for variable in (*second.trainable_variables, *second.optimizer.variables):
        if id(variable) in known:
            raise _sharing_error(variable)
    return [variable for variable in second.variables if id(variable) in known]


def _check_own_metrics(model: keras.Model, other: keras.Model) -> None:
    known = set(map(id, keras.tree.flatten(compat.metrics_given(other))))
    for metric in keras.tree.flatten(compat.metrics_given(model)):
        if isinstance(metric, keras.Metric) and id(metric) in known:
            raise ValueError(
                f"Workers cannot update the shared metric `{metric.name}`. Create it in `model_fn`."
            )


def _sharing_error(variable: keras.Variable) -> ValueError:
    return ValueError(
        f"The models of `model_fn` share the variable `{variable.path}`, which every run would overwrite. Create "
        "its layer or optimizer in `model_fn`, for example with `keras.models.clone_model` and `set_weights`."
    )


@contextlib.contextmanager
def _borrowing(shared: list[keras.Variable], strategy: tf.distribute.Strategy) -> Iterator[None]:
    """Gives the layers that exist outside of `model_fn` temporary variables in the scope of a run."""
    pairs = [(variable, compat.stored(variable)) for variable in shared]
    with contextlib.ExitStack() as stack:
        with strategy.scope():
            for variable, original in pairs:
                stack.callback(compat.store_in, variable, original)
                compat.store_in(
                    variable, tf.Variable(original.numpy(), False, aggregation=original.aggregation)
                )
        yield
        for variable, original in pairs:
            if not known_code.is_seed(variable) and variable.numpy().tobytes() != original.numpy().tobytes():
                raise _sharing_error(variable)


def _build(model: keras.Model, dataset: tf.data.Dataset) -> None:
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


def _symbolic(spec: tf.TypeSpec) -> keras.KerasTensor:
    return keras.KerasTensor(
        (None, *spec.shape[1:]),
        spec.dtype.name,
        sparse=isinstance(spec, tf.SparseTensorSpec),
        ragged=isinstance(spec, tf.RaggedTensorSpec),
    )
