"""Traces a step once for all sets of workers, and undoes its effects if a worker is lost in the middle of it."""

from __future__ import annotations

import dataclasses
import weakref
from collections.abc import Callable
from typing import Any

import keras
import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.synchronous.elastic import state_transfer
from tfdist_ext._src.synchronous.elastic.dataset import StepInput
from tfdist_ext._src.synchronous.elastic.step_identity import StepIdentity
from tfdist_ext._src.synchronous.steps.step import Step


@dataclasses.dataclass(frozen=True)
class _Trace:
    """A step's function of flat tensors, the variables that it changes before its last collective, and its identity."""

    function: Callable[..., Any]
    changed_early: list[tf.Variable]
    identity: StepIdentity


class StepFunction:
    """Runs one step of a model as part of a transaction.

    Args:
        model: Keras model.
        step: Its step.
        note_marks: Takes the step's times, if the step is timed.
    """

    def __init__(
        self,
        model: keras.Model,
        step: Step,
        note_marks: Callable[[Any], None] | None = None,
    ):
        self._model, self._step, self._note_marks = model, step, note_marks
        self.method = step.method
        self._traces: dict[str, _Trace] = {}
        self._identities: weakref.WeakKeyDictionary[StepInput, StepIdentity] = weakref.WeakKeyDictionary()

    def trace(self, form: StepInput) -> _Trace:
        """Traces the step for an input, unless that is done. Does not communicate.

        Raises:
            NotImplementedError: The step has effects that cannot be undone.
        """
        if form.key not in self._traces:
            self._traces[form.key] = self._new_trace(form)
        return self._traces[form.key]

    def identity(self, form: StepInput) -> StepIdentity:
        """Returns the identity of the step and the input's preprocessing. Inputs can share a trace."""
        if form not in self._identities:
            self._identities[form] = self.trace(form).identity.with_preprocessing(form)
        return self._identities[form]

    def __call__(self, form: StepInput, element: Any) -> Any:
        """Returns the step's outputs. If it raises, the model is unchanged."""
        trace = self.trace(form)
        # Holding a value makes TensorFlow copy the variable when it is next changed.
        before = [copy.read_value() for copy in trace.changed_early]
        try:
            outputs, marks = trace.function(*(leaf for leaf in tf.nest.flatten(element) if leaf is not None))
        except Exception as error:
            for copy, value in zip(trace.changed_early, before, strict=True):
                copy.assign(value)
            strategy = self._model.distribute_strategy
            strategy.extended.groups.world.forget_pending()
            # Keras would take a quiet error for the end of the data.
            if (
                isinstance(error, tf.errors.OutOfRangeError)
                and type(strategy.last_failure).__name__ in error.message
            ):
                raise strategy.last_failure from None
            raise
        if self._note_marks is not None:
            self._note_marks(marks)
        return outputs

    def _new_trace(self, form: StepInput) -> _Trace:
        model, step, strategy = self._model, self._step, self._model.distribute_strategy
        specs = tf.nest.flatten(form.spec)
        is_given = [not isinstance(spec, type(tf.type_spec_from_value(None))) for spec in specs]

        @tf.autograph.experimental.do_not_convert
        def run(*leaves: Any) -> tuple[Any, list[tf.Tensor]]:
            given = iter(leaves)
            element = tf.nest.pack_sequence_as(form.spec, [next(given) if one else None for one in is_given])
            with compat.replaced(strategy.extended, static_batch_size=form.batch_size):
                outputs = strategy.run(step, args=(form.distribute(element),))
            return outputs, step.marks.fetched

        function: Callable[..., Any] = run
        if not model.run_eagerly:
            signature = [spec for spec, one in zip(specs, is_given, strict=True) if one]
            function = tf.function(run).get_concrete_function(*signature)
        if step.plan.verdict.advances_iterators:
            raise NotImplementedError(
                f"A step of model `{model.name}` advances an iterator, which is unsupported when elastic workers "
                "regroup in place. Zip its dataset with the one that `fit` receives, or pass "
                "`Elastic(..., restart=True)`."
            )
        if step.plan.verdict.writes_tables:
            raise NotImplementedError(
                f"A step of model `{model.name}` writes to a lookup table, which is unsupported when elastic workers "
                "regroup in place. Use a fixed vocabulary, or pass `Elastic(..., restart=True)`."
            )
        changed: list[tf.Variable] = []
        if model.run_eagerly or step.plan.has_early_effects:
            changed = list(state_transfer.variables_of(model).values())
        copies = [copy for variable in changed for copy in strategy.experimental_local_results(variable)]
        return _Trace(function, copies, StepIdentity.of(model, step.method, form))
