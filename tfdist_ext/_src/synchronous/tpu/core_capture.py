"""The capture of a step on one core. It applies gradients where the step does, and commits the rest at the end."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any

import keras
import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.step import cells, replica_state, weighting
from tfdist_ext._src.step.analysis import call_sites
from tfdist_ext._src.step.analysis.verdict import Verdict
from tfdist_ext._src.step.capture import Application, Capture
from tfdist_ext._src.step.cores import Cores
from tfdist_ext._src.step.replica_state import ReplicaState
from tfdist_ext._src.synchronous.tpu import gradient_sums

_SUM = tf.VariableAggregation.SUM


class _OwnCopy(cells.Cell):
    """A cell that uses the core's copy of a variable, because a TPU program cannot create variables."""

    def __init__(self, variable: keras.Variable):
        self._handle, self._dtype = compat.stored(variable).handle, tf.as_dtype(variable.dtype)


class CoreCapture(Capture):
    """The effects of a step on one core.

    Between steps, the cores hold parts of each metric variable, as under TensorFlow's strategy. During a step, each
    holds the whole value.
    """

    def __init__(self, cores: Cores, trains: bool):
        super().__init__()
        self._cores, self.trains = cores, trains
        self.graph = tf.compat.v1.get_default_graph()
        self._joined: dict[int, keras.Variable] = {}
        self._overwritten: list[tuple[_OwnCopy, tf.Tensor]] = []

    def join(self, variables: Iterable[keras.Variable]) -> None:
        """Gives every core the whole value of those variables that are aggregated when they are read."""
        new = {id(one): one for one in variables if _has_parts(one) and id(one) not in self._joined}
        self._joined |= new
        assert self.graph is not None
        with self.graph.as_default(), compat.no_recording():
            copies = list(map(_OwnCopy, new.values()))
            parts = [
                copy.read() if _is_summed(one) else self._cores.on_first(copy.read())
                for copy, one in zip(copies, new.values(), strict=True)
            ]
            for copy, total in zip(copies, self._cores.sums(parts), strict=True):
                copy.write(total)

    def commit(self, new_values: Sequence[tuple[keras.Variable, tf.Tensor]]) -> None:
        """Assigns the values of the whole batch."""
        assigned = {id(variable) for variable, _ in new_values}
        unchanged = [(one, _OwnCopy(one).read()) for key, one in self._joined.items() if key not in assigned]
        for variable, value in (*new_values, *unchanged):
            _OwnCopy(variable).write(self._cores.on_first(value) if _is_summed(variable) else value)

    def apply(self, replica: ReplicaState, application: Application) -> None:
        """See `Capture`."""
        application.check_gradients()
        if assigned := [variable for variable in application.all_variables if id(variable) in self.assigned]:
            raise NotImplementedError(
                f"The step assigns `{assigned[0].path}` and then trains it. That is supported only in steps that can "
                "be analyzed: remove `tfdist_ext.batch.reduction`, or assign after applying the gradients."
            )
        own = weighting.gradients_of_application(replica, application.gradients, application.variables)
        with replica_state.outside_of_replica(), call_sites.following(Verdict()), compat.no_recording():
            gradient_sums.apply(replica, self._cores, application, own)

    def add_update(self, update: tuple[keras.Variable, tf.Tensor]) -> None:
        """See `Capture`."""
        variable, value = update
        replica = replica_state.current_replica()
        if replica is None or id(variable) not in replica.verdict.assigned_in_place:
            super().add_update(update)
        else:  # The cores' stateful random numbers may differ.
            _OwnCopy(variable).write(self._cores.sums([self._cores.on_first(tf.stop_gradient(value))])[0])

    def _cell(self, variable: keras.Variable) -> cells.Cell:
        if id(variable) not in self._cells:
            assert self.graph is not None
            with self.graph.as_default(), compat.no_recording():
                before = self.initial_value(variable)
                self._cells[id(variable)] = copy = _OwnCopy(variable)
                self._overwritten.append((copy, before))
                copy.write(tf.convert_to_tensor(self._latest_value(variable)))
        return self._cells[id(variable)]

    def _finish(self, replica: ReplicaState) -> None:
        super()._finish(replica)
        for copy, before in self._overwritten:
            copy.write(before)
        self._overwritten = []

    def _unassigned_value(self, variable: keras.Variable) -> Any:
        if _has_parts(variable):
            self.join([variable])
        return super()._unassigned_value(variable)

    def initial_value(self, variable: keras.Variable) -> tf.Tensor:
        """See `Capture`."""
        kept = (before for copy, before in self._overwritten if copy is self._cells.get(id(variable)))
        before = next(kept, None)
        return tf.convert_to_tensor(self._unassigned_value(variable)) if before is None else before


def _has_parts(variable: keras.Variable) -> bool:
    stored = compat.stored(variable)
    is_distributed = isinstance(stored, compat.DistributedVariable)
    return is_distributed and stored.synchronization == tf.VariableSynchronization.ON_READ


def _is_summed(variable: keras.Variable) -> bool:
    return _has_parts(variable) and compat.stored(variable).aggregation == _SUM
