"""Runs a step without its effects. Calls of optimizers and assignments to variables are recorded instead."""

from __future__ import annotations

import contextlib
import dataclasses
from collections.abc import Callable, Container, Iterable, Iterator, Sequence
from typing import Any, TypeAlias

import keras
import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.step import cells, replica_state, weighting
from tfdist_ext._src.step.analysis import call_sites
from tfdist_ext._src.step.missing_gradients import warn_once
from tfdist_ext._src.step.plan import AssignsInLoops, DiffersFromAnalysis
from tfdist_ext._src.step.replica_state import Recording, ReplicaState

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
        condition: Scalar bool, whether the branch that makes the call was taken; None if there is no branch.
    """

    optimizer: keras.Optimizer
    method: str
    all_variables: list[keras.Variable]
    variables: list[keras.Variable]
    gradients: list[Gradient]
    scale: tf.Tensor | None = None
    condition: tf.Tensor | None = None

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

    def out_of_branch(self, graph: tf.Graph) -> tuple[cells.Cell, Callable[[], Application]]:
        """Stores a call that a branch makes. Returns the cell of its condition, and what reads it in `graph`."""
        taken = cells.Cell(graph, lambda: tf.constant(False))
        taken.write(tf.constant(True))
        reads = [
            cells.lifted(graph, g, g.shape if isinstance(g, tf.Tensor) else v.shape)
            for v, g in zip(self.variables, self.gradients, strict=True)
        ]
        return taken, lambda: dataclasses.replace(
            self, gradients=[read() for read in reads], condition=taken.read()
        )

    def without_tensors(self) -> Application:
        """Returns what may outlive the trace."""
        return dataclasses.replace(self, gradients=[], scale=None, condition=None)


class Capture(keras.StatelessScope):
    """The effects of one run of a step. Subclasses decide where variables are read, and what a step may not do.

    Attributes:
        model: The model, if other replicas of this process run it in turns.
        trains: Whether the step may compute gradients.
        applications: The calls of optimizers, in order.
        assigned: The variables that were assigned, by `id`. Their values are in `state_mapping`.
        assigned_in_loops: The `id`s of those that were assigned in a loop or a nested function.
        graph: The graph of the step; None if it runs eagerly.
        results: The metric and the path within its result, by `id` of each tensor that a metric returned.
    """

    trains = True

    def __init__(self, model: keras.Model | None = None) -> None:
        super().__init__(collect_losses=True, initialize_variables=False)
        self.model = model
        self.applications: list[Application] = []
        self.assigned: dict[int, keras.Variable] = {}
        self.results: dict[int, tuple[keras.Metric, Path]] = {}
        self.assigned_in_loops: set[int] = set()
        self.graph: tf.Graph | None = None
        self._kept: list[tf.Tensor] = []
        self._cells: dict[int, cells.Cell] = {}
        self._expected_in_loops: Container[int] = ()

    @contextlib.contextmanager
    def recording(self, place: ReplicaState) -> Iterator[ReplicaState]:
        """Captures what the enclosed code does on a replica. Yields the replica's state, with a new `Recording`."""
        replica = dataclasses.replace(
            place, capture=self, recording=Recording(is_whole=place.has_whole_batch)
        )
        self.graph = None if tf.executing_eagerly() else tf.compat.v1.get_default_graph()
        self._expected_in_loops = place.verdict.assigned_in_loops
        with replica_state.entered(replica), self:
            yield replica
            self._finish(replica)

    def _finish(self, replica: ReplicaState) -> None:
        """Runs after the step, in its graph."""
        self.state_mapping.update(
            {key: cell.read() for key, cell in self._cells.items() if key in self.assigned}
        )
        self._cells = {}

    def run(self, place: ReplicaState, step: Callable[[], Any]) -> tuple[ReplicaState, Any]:
        """Captures a step that follows the verdict of its replica. Returns the replica and the step's result."""
        try:
            with self.recording(place) as replica, call_sites.following(place.verdict):
                result = step()
        except call_sites.TraceMismatch:
            raise DiffersFromAnalysis from None
        if unexpected := self.assigned_in_loops - place.verdict.assigned_in_loops:
            raise AssignsInLoops(" ".join(f"#{key}" for key in unexpected))
        return replica, result

    # Optimizers.

    def apply(self, replica: ReplicaState, application: Application) -> None:
        """Takes the place of an optimizer. Gradients are recorded in the form in which their plain sum is right."""
        gradients = weighting.gradients_of_application(replica, application.gradients, application.variables)
        self.applications.append(dataclasses.replace(application, gradients=gradients))

    # Variables.

    def add_update(self, update: tuple[keras.Variable, tf.Tensor]) -> None:
        """See `keras.StatelessScope`. As on one device, no gradient passes through an assignment."""
        variable, value = update
        value, inner = tf.stop_gradient(value), cells.inner_graphs(self.graph)
        if not value.shape.is_fully_defined():
            value = tf.ensure_shape(value, variable.shape)
        if inner or id(variable) in self._cells:
            self._cell(variable).write(value)
        if not cells.runs_at_most_once(inner):
            self.assigned_in_loops.add(id(variable))
        self.assigned[id(variable)] = variable
        super().add_update((variable, value))

    def get_current_value(self, variable: keras.Variable) -> Any:
        """See `keras.StatelessScope`. Never returns None, because regularizers read through this method alone."""
        # A loop reads what its previous iteration assigned, which is traced later.
        if id(variable) in self._cells or (
            id(variable) in self._expected_in_loops and cells.inner_graphs(self.graph)
        ):
            return self._cell(variable).read()
        return self._latest_value(variable)

    def advance(self, variable: keras.Variable | tf.Variable, change: tf.Tensor | None) -> tf.Tensor:
        """Returns the value of a random counter, and then adds to it. The analysis does not see these variables."""
        if cells.inner_graphs(self.graph):
            self._cell(variable)
        value = tf.convert_to_tensor(self.get_current_value(variable))
        if change is not None:
            self.add_update((variable, value + change))
            self.assigned_in_loops.discard(id(variable))
        return value

    def _latest_value(self, variable: keras.Variable) -> Any:
        value = self.state_mapping.get(id(variable))
        return self._unassigned_value(variable) if value is None else value

    def _cell(self, variable: keras.Variable) -> cells.Cell:
        if id(variable) not in self._cells:
            self._cells[id(variable)] = cells.Cell(self.graph, lambda: self._latest_value(variable))
        return self._cells[id(variable)]

    def _unassigned_value(self, variable: keras.Variable) -> Any:
        return compat.stored(variable)

    def source_of(self, value: Any) -> Any:
        """Returns the variable that a source of a gradient stands for, or else the source."""
        return value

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
