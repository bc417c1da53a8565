"""Computes a step eagerly on a few examples, whole or in two parts, without applying it."""

from __future__ import annotations

import contextlib
import dataclasses
import math
from collections.abc import Sequence
from typing import Any

import keras
import numpy as np
import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.sharding.variable import is_sharded
from tfdist_ext._src.step import packing, replica_state, weighting
from tfdist_ext._src.step.analysis.verdict import Verdict
from tfdist_ext._src.step.capture import Application, Capture, Gradient
from tfdist_ext._src.step.check import comparison, isolation, peers
from tfdist_ext._src.step.check.comparison import Values
from tfdist_ext._src.step.contribution import Contribution
from tfdist_ext._src.step.inputs import batches
from tfdist_ext._src.step.keras import adjustments, gathered_calls, known_code, split_calls
from tfdist_ext._src.step.replica_state import ReplicaState

# Larger tensors are compared by a sample, and larger sparse gradients by sums of rows.
_MAX_VALUES = 4096
_NUM_ROW_SUMS = 61
_MAX_PERTURBED_VALUES = 2**22


def _sample(value: Gradient, shape: Sequence[int]) -> np.ndarray:
    """Returns a small linear function of a tensor. It never creates a large table's dense gradient."""
    if isinstance(value, tf.IndexedSlices):
        count = shape[0] if math.prod(shape) <= _MAX_VALUES else _NUM_ROW_SUMS
        value = tf.math.unsorted_segment_sum(value.values, value.indices % count, count)
    flat = tf.reshape(value, [-1])
    # An odd stride does not stay in one column of the usual widths.
    sample = (flat if flat.shape[0] <= _MAX_VALUES else flat[:: flat.shape[0] // _MAX_VALUES | 1]).numpy()
    return np.concatenate([sample.real, sample.imag]) if np.iscomplexobj(sample) else sample


class _TrialCapture(Capture):
    """Keeps samples of the gradients of every call of an optimizer."""

    def __init__(self, model: keras.Model, noise: np.random.Generator | None):
        super().__init__(model)
        self.gradients: Values = {}
        self._noise = noise
        self._factors: dict[int, np.ndarray] = {}

    def apply(self, replica: ReplicaState, application: Application) -> None:
        gradients = weighting.gradients_of_application(replica, application.gradients, application.variables)
        for variable, gradient in zip(application.variables, gradients, strict=True):
            name = variable.path if isinstance(variable, keras.Variable) else variable.name
            self.gradients["gradient", f"{name}#{len(self.gradients)}"] = _sample(gradient, variable.shape)

    def get_current_value(self, variable: keras.Variable) -> Any:
        if is_sharded(variable):
            raise isolation.UncheckableStep(f"it reads all of `{variable.path}`, which is sharded")
        value = super().get_current_value(variable)
        if not variable.trainable:
            return value
        if id(variable) in self.assigned:  # A step that assigns a variable and then trains it.
            stored = tf.convert_to_tensor(compat.stored(variable))
            return value + (stored - tf.stop_gradient(stored))
        is_table = "embeddings" in variable.name or not isinstance(value, tf.Variable)
        if self._noise is None or is_table or math.prod(variable.shape) > _MAX_PERTURBED_VALUES:
            return value
        if id(variable) not in self._factors:
            ones = tf.ones(variable.shape, variable.dtype).numpy()
            self._factors[id(variable)] = comparison.perturbed(ones, self._noise)
        return value * self._factors[id(variable)]


@dataclasses.dataclass
class _Part:
    gradients: Values
    summable: list[tf.Tensor]
    packing: packing.Packing
    outputs: list[tf.Tensor]


class Trial:
    """A step of a model, and the examples to try it on.

    Args:
        model: The model.
        method: The name of the step.
        examples: A batch of at least two examples.

    Attributes:
        before: Samples of the assigned variables before the step.
    """

    def __init__(self, model: keras.Model, method: str, examples: Any):
        self._model, self._method, self._examples = model, method, examples
        self._size = int(batches.num_rows(examples))
        self.before: Values = {}

    def whole(self, verdict: Verdict, noise: np.random.Generator | None = None) -> Values:
        """Returns the results on all examples at once, with `noise` in the last bits of the weights."""
        verdict = verdict.on_whole_batch("it is checked")
        with self._watching(verdict):
            part = replica_state.outside_of_everything(
                lambda: self._run(verdict, [self._size, 0], None, noise)
            )
            return self._combined([part], verdict)

    def split(self, verdict: Verdict) -> Values:
        """Returns the results that two replicas reach under a verdict. Their sizes differ, if possible."""
        rows = [self._size // 2 + (self._size > 2), (self._size - 1) // 2 or 1]
        compat.keep_losses_of_replicas_apart()
        with self._watching(verdict):
            return self._combined(peers.run_both(lambda peer: self._run(verdict, rows, peer)), verdict)

    def _watching(self, verdict: Verdict) -> contextlib.ExitStack:
        stack = contextlib.ExitStack()
        stack.enter_context(isolation.of_model(self._model))
        stack.enter_context(adjustments.watching_results(self._model.metrics))
        stack.enter_context(gathered_calls.intercepting(self._model, verdict))
        stack.enter_context(split_calls.intercepting(self._model, verdict))
        return stack

    def _run(
        self,
        verdict: Verdict,
        rows: list[int],
        peer: peers.Peer | None,
        noise: np.random.Generator | None = None,
    ) -> _Part:
        strategy, index = self._model.distribute_strategy, 0 if peer is None else peer.index
        data = self._examples
        if not verdict.split:
            data = batches.slice_rows(data, sum(rows[:index]), rows[index])
        place = ReplicaState(
            strategy,
            index,
            num_replicas=2,
            share=tf.constant(rows[index] / self._size, tf.float64),
            num_rows=tf.constant(rows[index], tf.int64),
            rows=tf.constant(rows, tf.int64),
            has_whole_batch=peer is None,
            verdict=verdict,
            round=peer or peers.Alone(),
            is_trial=True,
        )
        capture = _TrialCapture(self._model, noise)
        with contextlib.ExitStack() as stack:
            if strategy.num_replicas_in_sync > 1:
                stack.enter_context(strategy.scope())
                stack.enter_context(compat.ReplicaContext(strategy, replica_id_in_sync_group=0))
            stack.enter_context(isolation.on_thread())
            # The verdict names lines of the code that AutoGraph has generated from a decorated step.
            step = compat.inlined(getattr(self._model, self._method))
            replica, result = capture.run(place, lambda: step(data))
            predicts = self._method == "predict_step"
            contribution = Contribution.of(replica, None if predicts else result)
            summable, packed = packing.pack(
                replica, contribution, tf.constant(not index), tf.zeros([], tf.int64)
            )
        outputs = [leaf for leaf in tf.nest.flatten(result) if predicts and isinstance(leaf, tf.Tensor)]
        return _Part(capture.gradients, summable, packed, outputs)

    def _combined(self, parts: Sequence[_Part], verdict: Verdict) -> Values:
        first = parts[0]
        found = {
            key: np.sum([part.gradients[key] for part in parts], 0, value.dtype)
            for key, value in first.gradients.items()
        }
        sums = [tf.add_n(values) for values in zip(*(part.summable for part in parts), strict=True)]
        _, updates, logged, counts = first.packing.divide(sums)
        new_values = packing.new_values(first.packing.updates, updates, counts[0])
        for number, (variable, value) in enumerate(new_values):
            if not known_code.is_seed(variable):
                key = "variable", f"{variable.path}#{number}"
                found[key] = _sample(value, variable.shape)
                self.before[key] = _sample(tf.convert_to_tensor(compat.stored(variable)), variable.shape)
        for path, log in compat.flatten_with_path(first.packing.logs.resolve(logged, new_values)):
            # Only a graph shows whether an integer that was not analyzed is a count or a constant.
            if isinstance(log, tf.Tensor) and log.dtype.is_floating:
                found["log", "/".join(map(str, path))] = _sample(log, log.shape)
        for number, outputs in enumerate(zip(*(part.outputs for part in parts), strict=True)):
            if outputs[0].dtype.is_floating:
                found["output", str(number)] = _sample(tf.concat(outputs, 0), ())
        return found
