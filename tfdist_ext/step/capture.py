"""Runs a step without its effects. Calls of optimizers and assignments to variables are recorded instead."""

from __future__ import annotations

import contextlib
import dataclasses
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, TypeAlias

import keras
import tensorflow as tf

from tfdist_ext import compat
from tfdist_ext.step import replica_state, weighting
from tfdist_ext.step.missing_gradients import warn_once
from tfdist_ext.step.plan import DiffersFromAnalysis
from tfdist_ext.step.replica_state import Recording, ReplicaState
from tfdist_ext.step_analysis import call_sites

Gradient: TypeAlias = tf.Tensor | tf.IndexedSlices
Path = tuple[Any, ...]
_NO_GRADIENT = (
    "No gradient reaches any trainable variable. Check that the loss of `train_step` depends on the "
    "model's output."
)


@dataclasses.dataclass(frozen=True)
class Application:
    """One call of an optimizer.

    Attributes:
        optimizer: The optimizer.
        method: The method that was called, with its further arguments.
        all_variables: The variables that were passed.
        variables: Those that have a gradient.
        gradients: Their gradients.
        scale: The dynamic loss scale that has been divided out of the gradients, or None.
    """

    optimizer: keras.Optimizer
    method: str
    all_variables: list[keras.Variable]
    variables: list[keras.Variable]
    gradients: list[Gradient]
    scale: tf.Tensor | None = None

    @classmethod
    def of(
        cls,
        optimizer: keras.Optimizer,
        gradients: Iterable[Gradient | None],
        variables: Iterable[keras.Variable] | None,
        method: str = "apply",
    ) -> Application:
        """Describes a call. Without `variables`, the gradients are those of the optimizer's own."""
        given = list(compat.variables_of(optimizer) if variables is None else variables)
        pairs = [pair for pair in zip(gradients, given, strict=True) if pair[0] is not None]
        return cls(optimizer, method, given, [v for _, v in pairs], [g for g, _ in pairs])

    @property
    def missing(self) -> list[keras.Variable]:
        """The variables that have no gradient."""
        present = set(map(id, self.variables))
        return [variable for variable in self.all_variables if id(variable) not in present]

    def check_gradients(self, message: str = _NO_GRADIENT) -> None:
        """Raises `ValueError` if there is no gradient, and warns as Keras does if some are missing."""
        if not self.variables:
            raise ValueError(message)
        warn_once(self.optimizer, self.missing)

    def map(self, function: Callable[[keras.Variable, Gradient], Gradient]) -> Application:
        """Returns the call with `function(variable, gradient)` in place of each gradient."""
        return dataclasses.replace(self, gradients=list(map(function, self.variables, self.gradients)))

    def without_tensors(self) -> Application:
        """Returns what may outlive the trace."""
        return dataclasses.replace(self, gradients=[], scale=None)


class Capture(keras.StatelessScope):
    """The effects of one run of a step. Subclasses decide where variables are read, and what a step may not do.

    Attributes:
        trains: Whether the step may compute gradients.
        applications: The calls of optimizers, in order.
        assigned: The variables that were assigned, by `id`. Their values are in `state_mapping`.
        results: The metric and the path within its result, by `id` of each tensor that a metric returned.
    """

    trains = True

    def __init__(self) -> None:
        super().__init__(collect_losses=True, initialize_variables=False)
        self.applications: list[Application] = []
        self.assigned: dict[int, keras.Variable] = {}
        self.results: dict[int, tuple[keras.Metric, Path]] = {}
        self._kept: list[tf.Tensor] = []

    @contextlib.contextmanager
    def recording(self, place: ReplicaState) -> Iterator[ReplicaState]:
        """Captures what the enclosed code does on a replica. Yields the replica's state, with a new `Recording`."""
        replica = dataclasses.replace(
            place, capture=self, recording=Recording(is_whole=place.has_whole_batch)
        )
        with replica_state.entered(replica), self:
            yield replica

    def run(self, place: ReplicaState, step: Callable[[], Any]) -> tuple[ReplicaState, Any]:
        """Captures a step that follows the verdict of its replica. Returns the replica and the step's result."""
        try:
            with self.recording(place) as replica, call_sites.following(place.verdict):
                return replica, step()
        except call_sites.TraceMismatch:
            raise DiffersFromAnalysis from None

    # Optimizers.

    def apply(self, replica: ReplicaState, application: Application) -> None:
        """Takes the place of an optimizer. Gradients are recorded in the form in which their plain sum is right."""
        gradients = weighting.gradients_of_application(replica, application.gradients)
        self.applications.append(dataclasses.replace(application, gradients=gradients))

    # Variables.

    def add_update(self, update: tuple[keras.Variable, tf.Tensor]) -> None:
        """See `keras.StatelessScope`. As on one device, no gradient passes through an assignment."""
        variable, value = update
        self.assigned[id(variable)] = variable
        super().add_update((variable, tf.stop_gradient(value)))

    def get_current_value(self, variable: keras.Variable) -> Any:
        """See `keras.StatelessScope`. Never returns None, because regularizers read through this method alone."""
        value = super().get_current_value(variable)
        return self._unassigned_value(variable) if value is None else value

    def _unassigned_value(self, variable: keras.Variable) -> Any:
        return compat.stored(variable)

    def initial_value(self, variable: keras.Variable) -> tf.Tensor:
        """Returns the value of a variable before the step."""
        return tf.convert_to_tensor(compat.stored(variable))

    # Metrics.

    def note_result(self, metric: keras.Metric, result: Any, path: Path = ()) -> None:
        """Records that the tensors of a structure are the result of a metric."""
        if isinstance(result, (dict, list, tuple)):
            for key, value in result.items() if isinstance(result, dict) else enumerate(result):
                self.note_result(metric, value, (*path, key))
        elif tf.is_tensor(result):
            self.results[id(result)] = metric, path
            self._kept.append(result)  # Keeps the `id` unique.


@contextlib.contextmanager
def as_if_assigned(values: Sequence[tuple[Any, tf.Tensor]]) -> Iterator[None]:
    """Shows Keras variables with other values, outside of any replica."""
    mapping = [pair for pair in values if isinstance(pair[0], keras.Variable)]
    with keras.StatelessScope(state_mapping=mapping, initialize_variables=False), replica_state.entered(None):
        yield
