"""Trains a model on one device and under a strategy, and compares each step."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Sequence
from typing import Any

import keras
import numpy as np
import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.base.contracts import savable
from tfdist_ext._src.checkpoint.state import random_streams
from tfdist_ext._src.checkpoint.workers import participants
from tfdist_ext._src.parameter_server.strategy import ParameterServerStrategy
from tfdist_ext._src.parameter_server.update_policies.policies import Synchronous
from tfdist_ext._src.step.check import comparison
from tfdist_ext._src.step.check.comparison import Values
from tfdist_ext._src.tools.diagnostics.equivalence import causes, report
from tfdist_ext._src.tools.diagnostics.equivalence.input_coverage import check_input
from tfdist_ext._src.tools.diagnostics.equivalence.model_run import ModelRun
from tfdist_ext._src.tools.diagnostics.equivalence.step_batches import as_dataset, chief_batches, concatenated

_TPU_NOTE = (
    "The single device was the host's CPU. A TPU multiplies in bfloat16, so the default tolerance is that of bfloat16. "
    "`tfdist-ext selftest` compares the cores with each other more tightly."
)


def check_equivalence(
    make_model: Callable[[], keras.Model],
    dataset: tf.data.Dataset,
    strategy: tf.distribute.Strategy,
    *,
    steps: int = 3,
    rtol: float | None = None,
    max_input_batches: int = 1000,
) -> report.EquivalenceReport:
    """Checks that `fit` under a strategy computes what it computes on one device.

    Runs on: every worker, outside the strategy's scope; under parameter servers, the chief.

    After a warm-up step that creates all variables, both models start each step from the same values and train on the
    same examples. A separate pass over the dataset checks that the strategy reads each example once.

    Args:
        make_model: Returns a new compiled model, with a new optimizer and metrics, without entering a scope. It is
            called twice. The model must fit on one device.
        dataset: The batched dataset, as you would pass it to `fit`. Reading it advances its shuffle order.
        strategy: The strategy to check.
        steps: The maximum number of steps to compare.
        rtol: The tolerance, relative to a variable's largest change in a step or to the value of a log. Defaults to
            3e-4 for float32, 1e-6 for float64, 3e-2 for float16 and 1e-1 for bfloat16. On a TPU it defaults to 1e-1,
            because the single device is the host's CPU, and the TPU multiplies in bfloat16.
        max_input_batches: The input of a longer dataset is not checked.

    Returns:
        The report, which is the same on all workers.

    Raises:
        TypeError: `dataset` is not a `tf.data.Dataset`.
        ValueError: An argument is invalid, the dataset is empty, or a scope is active.
    """
    if not isinstance(dataset, tf.data.Dataset):
        raise TypeError(
            f"Argument `dataset` must be a batched, undistributed tf.data.Dataset; received {type(dataset).__name__}."
        )
    for name, value, least in (
        ("steps", steps, 1),
        ("rtol", rtol or 0, 0),
        ("max_input_batches", max_input_batches, 0),
    ):
        if not value >= least:
            raise ValueError(f"Argument `{name}` must be at least {least}; received {value}.")
    if tf.distribute.has_strategy():
        raise ValueError(
            "Call `check_equivalence` outside `strategy.scope()`: it also builds a single-device model."
        )
    workers = participants.of_strategy(strategy)
    round_size, notes = _round_size(strategy)
    if isinstance(strategy, tf.distribute.TPUStrategy):
        notes += (_TPU_NOTE,)
        rtol = comparison.default_tolerance(["bfloat16"]) if rtol is None else rtol
    streams = random_streams.state_of_process()
    try:
        batches = chief_batches(dataset, steps * round_size, workers)
        if not batches:
            raise ValueError("Argument `dataset` must have at least one batch; it is empty.")
        rounds = [
            _Step.of(batches[at : at + round_size], dataset) for at in range(0, len(batches), round_size)
        ]
        pair = _ModelPair(make_model, strategy, rounds[0], workers, rtol)
        for number, step in enumerate(rounds, 1):
            differences, likely_causes = pair.compare(number, step)
            if differences:
                break
        read_once, summary = check_input(dataset, strategy, workers, max_input_batches)
    finally:
        random_streams.restore_process(streams)
    return report.EquivalenceReport(
        num_steps=number,
        differences=tuple(differences),
        likely_causes=tuple(likely_causes),
        examples_read_once=read_once,
        input_summary=summary,
        notes=notes,
    )


def _round_size(strategy: tf.distribute.Strategy) -> tuple[int, tuple[str, ...]]:
    """Returns the number of batches in one update, and notes on what single updates cannot show."""
    if not isinstance(strategy, ParameterServerStrategy) or strategy.runs_alone:
        return 1, (
            "The strategy has one replica, so no batch was split.",
        ) if strategy.num_replicas_in_sync == 1 else ()
    policy = strategy.update_policy
    if not isinstance(policy, Synchronous):
        return 1, (f"Updates ran one at a time. Stale or dropped gradients under {policy} are not covered.",)
    if policy.divide_batch:
        return 1, ()
    notes = ("Batches that backup workers drop are not covered.",) if policy.num_backup_workers else ()
    return strategy.max_workers - policy.num_backup_workers, notes


@dataclasses.dataclass(frozen=True)
class _Step:
    """The input of one update, for one device and for the strategy."""

    single: tf.data.Dataset
    distributed: tf.data.Dataset

    @classmethod
    def of(cls, batches: Sequence[Any], like: tf.data.Dataset) -> _Step:
        return cls(as_dataset([concatenated(batches)], like), as_dataset(batches, like))


class _ModelPair:
    """A single-device and a distributed instance of one model."""

    def __init__(
        self,
        make_model: Callable[[], keras.Model],
        strategy: tf.distribute.Strategy,
        warm_up: _Step,
        workers: participants.Participants,
        rtol: float | None,
    ) -> None:
        streams = random_streams.state_of_process()
        device = "CPU:0" if isinstance(strategy, tf.distribute.TPUStrategy) else ""
        with tf.device(device):
            single = make_model()
        if not isinstance(single, keras.Model) or not single.compiled:
            raise ValueError(
                f"Argument `make_model` must return a compiled Keras 3 model; it returned {single!r}."
            )
        if not compat.has_xla_for_cpus():
            single.jit_compile = False  # Keras turns it on if the host has a TPU.
        # Random constants of the model are not variables, so they cannot be copied later.
        random_streams.restore_process(streams)
        with strategy.scope():
            distributed = make_model()
        shares_variables = set(map(id, single.variables)) & set(map(id, distributed.variables))
        if single.distribute_strategy is distributed.distribute_strategy or shares_variables:
            raise ValueError(
                "Argument `make_model` must create new layers in each call, without entering a scope."
            )
        streams = random_streams.state_of_process()
        self._single = ModelRun(single, warm_up.single, device)
        random_streams.restore_process(streams)  # Layers also choose seeds when they are built.
        self._distributed = ModelRun(distributed, warm_up.distributed)
        for key, variable in self._single.variables.items():
            other = self._distributed.variables.get(key)
            if other is None or tuple(other.shape) != tuple(variable.shape):
                raise ValueError(
                    f"Argument `make_model` must create the same model in each call; `{self._single.name_of(key)}` is "
                    "missing or has another shape under the strategy."
                )
        self._workers = workers
        self._rtol = comparison.default_tolerance(self._single.compute_dtypes()) if rtol is None else rtol
        rounds_values = savable(strategy).transfer_dtype is not None
        # A worker's own arrays are the residuals of gradient compression.
        self._is_lossy = rounds_values or bool(savable(strategy).own_arrays)

    def compare(self, number: int, step: _Step) -> tuple[list[report.Difference], list[str]]:
        """Trains both models for one step, and returns the differences and their likely causes."""
        found, is_random = self._run_both(ModelRun.train, step)
        is_random |= causes.notes_random_numbers(self._distributed)
        likely = causes.likely_causes(
            self._single,
            found,
            is_random=is_random,
            is_lossy=self._is_lossy,
            distributed=self._distributed,
        )
        own = [[key[0], self._single.name_of(key), *values] for key, values in found.items()]
        answers = self._workers.gather([own, likely], "equivalence/step")
        entries, likely = next((answer for answer in answers if answer[0]), ([], []))
        if likely and set(likely) <= {report.BATCH_NORMALIZATION, report.RANDOM_DRAWS}:
            if self._loss_differs_in_inference(step):
                likely = [report.LOSS_REDUCTION, *likely]
        differences = [
            report.Difference(
                step=number, kind=kind, name=name, expected=expected, actual=actual, tolerance=tolerance
            )
            for kind, name, expected, actual, tolerance in entries
        ]
        return differences, likely

    def _loss_differs_in_inference(self, step: _Step) -> bool:
        """Looks for a wrong loss behind dropout and batch statistics, which `evaluate` turns off."""
        kind = type(self._single.model)
        if kind.train_step is not keras.Model.train_step and kind.test_step is keras.Model.test_step:
            return False  # The default `test_step` may not work for this model.
        found, is_random = self._run_both(ModelRun.evaluate, _Step(step.single, step.single))
        return any(self._workers.gather(("log", "loss") in found and not is_random, "equivalence/inference"))

    def _run_both(
        self, run: Callable[[ModelRun, tf.data.Dataset], Values], step: _Step
    ) -> tuple[comparison.Mismatches, bool]:
        """Returns what differs after a step from equal variables, and whether the step is random."""
        before = {
            key: value for key, value in self._distributed.read().items() if key in self._single.variables
        }
        trainable = set(map(id, self._single.model.trainable_variables))
        weights = [key for key, variable in self._single.variables.items() if id(variable) in trainable]

        def on_one_device(noise: np.random.Generator | None = None) -> Values:
            self._single.write(
                before | {key: comparison.perturbed(before[key], noise) for key in weights if noise}
            )
            return run(self._single, step.single)

        actual, expected = run(self._distributed, step.distributed), on_one_device()
        found, is_random = comparison.confirmed(before, expected, actual, self._rtol, on_one_device)
        return found, is_random or (
            bool(found) and causes.advanced_a_generator(self._distributed, before, expected)
        )
