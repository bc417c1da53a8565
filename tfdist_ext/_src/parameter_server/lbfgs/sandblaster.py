"""How is L-BFGS run on a Keras model whose variables lie on parameter servers?"""

from __future__ import annotations

import copy
import dataclasses
from collections.abc import Sequence

import keras
import tensorflow as tf
from absl import logging

from tfdist_ext._src.parameter_server.data.worker_dataset import WorkerDataset
from tfdist_ext._src.parameter_server.keras_loop import blaming_lost_servers
from tfdist_ext._src.parameter_server.lbfgs.descent import Descent
from tfdist_ext._src.parameter_server.lbfgs.line_search import LINE_SEARCHES
from tfdist_ext._src.parameter_server.lbfgs.whole_gradient import WholeGradient
from tfdist_ext._src.parameter_server.strategy import ParameterServerStrategy
from tfdist_ext._src.step.keras import batching


@dataclasses.dataclass(frozen=True)
class Minimum:
    """The result of `SandblasterLBFGS.minimize`.

    Attributes:
        loss: The loss over all examples, including regularization. With masks or weighted means it differs from
            Keras' `evaluate`, which averages per-batch means.
        largest_gradient: The largest absolute value in the gradient.
        num_iterations: Iterations, of which the last may have found nothing lower.
        num_gradients: Passes over the data.
        reason: Why it stopped, in words.
        history: For each iteration the loss, the metrics and `largest_gradient`, as in `History.history` of `fit`.
    """

    loss: float
    largest_gradient: float
    num_iterations: int
    num_gradients: int
    reason: str
    history: dict[str, list]


class SandblasterLBFGS:
    """Minimizes the full-batch loss of a Keras model with L-BFGS on parameter servers.

    Runs on: chief. Batches are assigned to idle workers, which also recompute the unfinished batches of stragglers;
    the first result is used. The L-BFGS vectors are sharded across the parameter servers, and the chief receives
    only scalars. Gradients are summed in dataset order, so slow or failed workers do not change the result.

    It is for models without random layers, and data that fit into the memory of all workers together, which keep what
    they have read. The parameter servers need memory for `2 * history + 3` times the model. `BatchNormalization`
    normalizes over the rows of a batch, here as in `fit`; its moving statistics are those of the last step.

    Args:
        history: Number of past steps used to estimate the curvature.
        max_iterations: Steps to take at most.
        line_search: "strong_wolfe", or "backtracking", which looks at fewer points and takes shorter steps.
        gradient_tolerance: Stop when no element of the gradient is larger.
        loss_tolerance: Stop when a step lowers the loss by no more than this share of it.

    Example:
        >>> model.compile(loss="binary_crossentropy", metrics=["AUC"])  # doctest: +SKIP
        >>> minimum = SandblasterLBFGS(max_iterations=50).minimize(model, dataset)  # doctest: +SKIP

    References:
        Dean et al., "Large Scale Distributed Deep Networks", 2012, section 4.2.
    """

    def __init__(
        self, history: int = 10, max_iterations: int = 100, line_search: str = "strong_wolfe", *,
        gradient_tolerance: float = 1e-5, loss_tolerance: float = 1e-9,
    ):  # fmt: skip
        if line_search not in LINE_SEARCHES:
            raise ValueError(
                f"Argument `line_search` must be one of {', '.join(LINE_SEARCHES)}; received {line_search!r}."
            )
        for name, value in (("history", history), ("max_iterations", max_iterations)):
            if not isinstance(value, int) or value < 1:
                raise ValueError(f"Argument `{name}` must be a positive integer; received {value!r}.")
        self._history, self._max_iterations = history, max_iterations
        self._line_search = LINE_SEARCHES[line_search]
        self._gradient_tolerance, self._loss_tolerance = gradient_tolerance, loss_tolerance

    def minimize(
        self, model: keras.Model, dataset, validation_data=None, callbacks: Sequence[keras.callbacks.Callback] = (),
        verbose: int = 0,
    ) -> Minimum:  # fmt: skip
        """Trains a model.

        Args:
            model: Built in the scope of a `ParameterServerStrategy`, compiled with a loss; its optimizer is not used.
            dataset: Batched, finite `tf.data.Dataset` of what `fit` takes. Workers keep the batches they have read.
            validation_data: What `evaluate` takes, evaluated after each iteration; or None.
            callbacks: As of `fit`, where each iteration is an epoch of one step.
            verbose: As of `fit`.

        Raises:
            ValueError: The model or dataset is unsupported.
        """
        strategy = _strategy_of(model)
        data = _finite(strategy, dataset)
        batching.check_batched(model, data.element_spec)
        with blaming_lost_servers(strategy):
            whole = WholeGradient(strategy, model, data, self._history)
            descent = Descent(whole, self._history, self._line_search)
            history = keras.callbacks.History()
            told = keras.callbacks.CallbackList(
                [history, callbacks], add_progbar=verbose != 0, model=model, verbose=verbose,
                epochs=self._max_iterations, steps=1,
            )  # fmt: skip
            model.stop_training = False
            told.on_train_begin()
            number, logs = 0, descent.logs
            reason = self._is_flat(descent)
            while not reason:
                told.on_epoch_begin(number)
                told.on_train_batch_begin(0)
                before = descent.loss
                if not descent.go_on():
                    reason = "the loss cannot be reduced further at this floating-point precision"
                logs = descent.logs
                told.on_train_batch_end(0, logs)
                if validation_data is not None:
                    seen = model.evaluate(validation_data, verbose=0, return_dict=True)
                    logs = {**logs, **{f"val_{name}": value for name, value in seen.items()}}
                told.on_epoch_end(number, logs)
                number += 1
                reason = (
                    self._is_flat(descent) or reason or self._reason_to_stop(model, descent, before, number)
                )
            told.on_train_end(logs)
        logging.info("L-BFGS stopped after %d iterations: %s.", number, reason)
        return Minimum(
            descent.loss,
            descent.largest_gradient,
            number,
            descent.num_gradients,
            reason,
            history.history,
        )

    def _is_flat(self, descent: Descent) -> str:
        return (
            "the gradient is within `gradient_tolerance`"
            if descent.largest_gradient <= self._gradient_tolerance
            else ""
        )

    def _reason_to_stop(self, model, descent: Descent, before: float, number: int) -> str:
        if before - descent.loss <= self._loss_tolerance * max(abs(before), abs(descent.loss)):
            return "the decrease of the loss is within `loss_tolerance`"
        if model.stop_training:
            return "a callback set `stop_training`"
        return "`max_iterations` was reached" if number == self._max_iterations else ""


def _strategy_of(model) -> ParameterServerStrategy:
    strategy = getattr(model, "distribute_strategy", None)
    if not isinstance(strategy, ParameterServerStrategy) or strategy.runs_alone:
        raise ValueError(
            f"Argument `model` must be created in the scope of a `ParameterServerStrategy`; `{model.name}` belongs "
            f"to {type(strategy).__name__}. On one machine `tfdist_ext.cluster.in_process()` creates a cluster."
        )
    if strategy.transfer_dtype is not None:
        raise ValueError(
            "L-BFGS needs exact gradients, but `transfer_dtype` rounds them. Remove it from the strategy."
        )
    if not model.compiled:
        raise ValueError(f"Model `{model.name}` has no loss yet. Call `model.compile(loss=...)` first.")
    if model.built and not model.trainable_variables:
        raise ValueError(
            f"Model `{model.name}` has no trainable variables. Set `trainable = True` on some layer."
        )
    constrained = [variable.path for variable in model.trainable_variables if variable.constraint is not None]
    if constrained:
        raise ValueError(
            f"The variable `{constrained[0]}` has a constraint, which L-BFGS does not support. Remove it, or train "
            "with `fit`."
        )
    return strategy


def _finite(strategy: ParameterServerStrategy, dataset) -> WorkerDataset:
    data = dataset
    if isinstance(dataset, tf.data.Dataset):
        data = strategy.experimental_distribute_dataset(dataset)
    if not isinstance(data, WorkerDataset):
        raise ValueError(
            f"Argument `dataset` must be a batched tf.data.Dataset; received {type(dataset).__name__}. For "
            "arrays, use `tf.data.Dataset.from_tensor_slices((x, y)).batch(256)`."
        )
    if data.is_infinite:
        raise ValueError("Argument `dataset` must be finite. Remove `repeat()`.")
    # Its lengths will be those of one pass, and the caller's other passes may have others.
    return copy.copy(data) if data is dataset else data
