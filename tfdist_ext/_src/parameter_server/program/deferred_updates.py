"""Moves assignments that depend only on updated variables, such as moving averages of weights, to the servers."""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence
from typing import Any

import keras
import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.parameter_server.program.pulled import Pulled, is_sharded
from tfdist_ext._src.parameter_server.program.undivided import CannotDivide
from tfdist_ext._src.parameter_server.program.worker_capture import WorkerCapture
from tfdist_ext._src.step import reach

# Stateless operations with one output: enough for averages, decay schedules and periodic copies.
_ARITHMETIC = frozenset(
    """Const Identity StopGradient Cast AddV2 BiasAdd Sub Mul RealDiv Neg Pow Exp Cos Sqrt Square Minimum Maximum
    FloorMod Equal Less LessEqual Greater GreaterEqual SelectV2""".split()
)


@dataclasses.dataclass(frozen=True)
class DeferredUpdate:
    """An assignment that the servers make after they have applied the gradients.

    Attributes:
        variable: The assigned variable.
        result: The name of the operation that computes its value.
        nodes: The operations of that computation, by name.
        reads: The variables that it reads, by the name of the operation that stands for each.
    """

    variable: keras.Variable
    result: str
    nodes: dict[str, tf.compat.v1.NodeDef]
    reads: dict[str, keras.Variable]

    def compute(self) -> tf.Tensor:
        """Returns the new value in the current graph, on the variable's server."""
        graph = tf.compat.v1.get_default_graph()
        tensors = {name: compat.stored(variable).read_value() for name, variable in self.reads.items()}

        def tensor(name: str) -> tf.Tensor:
            if name not in tensors:
                node = self.nodes[name]
                inputs = [tensor(source) for source in node.input if not source.startswith("^")]
                attributes = {key: value for key, value in node.attr.items() if not key.startswith("_")}
                tensors[name] = graph.create_op(node.op, inputs, attrs=attributes).outputs[0]
            return tensors[name]

        with tf.device(compat.stored(self.variable).device):
            return tensor(self.result)


def assign(updates: Sequence[DeferredUpdate]) -> None:
    """Computes all new values, then assigns them."""
    for update, value in [(update, update.compute()) for update in updates]:
        update.variable.assign(value)


class DeferringCapture(WorkerCapture):
    """Lets a step read variables after applying gradients, if their values only flow into deferred updates."""

    def __init__(self, pulled: Pulled, is_in_order: bool = False):
        super().__init__(pulled, is_in_order)
        self._reads: dict[str, tuple[keras.Variable, object]] = {}
        self._stale: set[tf.Operation] = set()  # Computed from values that the update will replace.
        self._updates: dict[int, DeferredUpdate] = {}
        self._reason = ""
        self._progress_at_first_read = (0, 0)

    def _progress(self) -> tuple[int, int]:
        return len(self.applications), len(self._pulled.touched)

    def _state(self, variable: keras.Variable) -> object:
        assigned = self.state_mapping.get(id(variable))
        return self.is_applied(variable), None if assigned is None else assigned.ref()

    def _is_tracked(self, variable: keras.Variable) -> bool:
        return bool(self.applications) and self._pulled.reads_here and not is_sharded(variable)

    def _check(self, variable: keras.Variable, assigns: bool) -> None:
        if id(variable) in self._updates:
            raise CannotDivide(self._reason)
        try:
            self.check_access(variable, assigns)
        except CannotDivide as error:
            if assigns or not self._is_tracked(variable):
                raise
            if not self._reason:
                self._reason, self._progress_at_first_read = str(error), self._progress()

    def _read(self, variable: keras.Variable) -> tf.Tensor:
        value = super()._read(variable)
        if self._is_tracked(variable):
            value = tf.identity(value)
            self._reads[value.op.name] = variable, self._state(variable)
            if self.is_applied(variable):
                self._stale.add(value.op)
        return value

    def add_update(self, update: tuple[keras.Variable, tf.Tensor]) -> None:
        """See `keras.StatelessScope`."""
        variable, value = update
        operations = reach.sources(value, self._reads) if self._stale and tf.is_symbolic_tensor(value) else []
        if self._stale.isdisjoint(operations):
            super().add_update(update)
            return
        is_free = id(variable) not in self._updates and not self.is_applied(variable)
        if not (is_free and self._is_tracked(variable) and all(op.type in _ARITHMETIC for op in operations)):
            raise CannotDivide(self._reason)
        self._stale.update(
            op for op in operations if not self._stale.isdisjoint(reach.sources(op.outputs[0], self._reads))
        )
        reads = {op.name: self._reads[op.name][0] for op in operations if op.name in self._reads}
        self._updates[id(variable)] = DeferredUpdate(
            variable, value.op.name, {op.name: op.node_def for op in operations}, reads
        )

    def finish(self, logs: Any) -> list[DeferredUpdate]:
        """Returns the deferred updates of the traced step.

        Raises:
            CannotDivide: Something else depends on an updated value, or an update's input changes after it is read.
        """
        if not self._stale:
            return []
        reads = [self._reads[name] for update in self._updates.values() for name in update.reads]
        if (
            self._progress() != self._progress_at_first_read
            or any(self._state(variable) != state for variable, state in reads)
            or any(not self._stale.issuperset(op.outputs[0].consumers()) for op in self._stale)
            or any(map(self._is_stale_log, tf.nest.flatten(logs)))
        ):
            raise CannotDivide(self._reason)
        return list(self._updates.values())

    def _is_stale_log(self, log: Any) -> bool:
        return isinstance(log, keras.Variable) or (tf.is_symbolic_tensor(log) and log.op in self._stale)
