"""Assigns the operations that a pinned layer causes outside its `call` to the layer's device.

TensorFlow leaves gradients, clipping and regularizers on the default device. Once a trace has called a pinned layer,
each new operation gets an owner from its name or its inputs. Sizes play no part, so all traces of a function agree.
"""

from __future__ import annotations

import contextlib
import dataclasses
import enum
import re
from collections.abc import Iterator
from typing import NamedTuple

import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.placement.model.devices import long_device

GRADIENT_SCOPE = re.compile(r"(?:^|.*/)(?:gradient_tape|gradients(?:_\d+)?)/")
_OWNER = "_tfdist_ext_owner"


@dataclasses.dataclass(eq=False)
class Owner:
    """A layer, or the code between two layers.

    Attributes:
        device: Its short name.
        follower: The owner of code outside any layer that uses this one's outputs, such as a residual sum or the
            loss. None leaves that code on the default device.
        is_provisional: Whether `device` is only a label in a graph that is traced for planning.
    """

    device: str
    follower: Owner | None = dataclasses.field(default=None, repr=False)
    is_provisional: bool = False

    def device_scope(self) -> contextlib.AbstractContextManager[None]:
        """Returns the scope in which its variables and operations are created."""
        if not self.is_provisional:
            return tf.device(long_device(self.device))
        return tf.device("CPU:0") if tf.executing_eagerly() else contextlib.nullcontext()

    def claim(self, variable: tf.Variable) -> None:
        """Becomes the owner of a variable on its device."""
        vars(variable)[_OWNER] = vars(variable.handle)[_OWNER] = self

    @contextlib.contextmanager
    def tracing(self, is_update: bool = False) -> Iterator[None]:
        """Owns the operations of a block that has its own name scope, and later their gradients."""
        if not tf.inside_function():
            yield
            return
        graph, trace = tf.compat.v1.get_default_graph(), compat.observer_of_trace(_Trace)
        trace.scopes[graph.get_name_scope()] = self
        trace.blocks.append((graph, _Label(self, _Role.STATE if is_update else _Role.ACTIVATION)))
        try:
            yield
        finally:
            trace.blocks.pop()


def owner_of(variable: object) -> Owner | None:
    """Returns the owner of a `tf.Variable` or its handle."""
    return vars(variable).get(_OWNER) if isinstance(variable, (tf.Variable, tf.Tensor)) else None


class _Role(enum.Enum):
    CONSTANT = enum.auto()  # Computed from scalars, so it can move to its first consumer.
    STATE = enum.auto()  # Computed from owned variables.
    ACTIVATION = enum.auto()
    GRADIENT = enum.auto()


class _Label(NamedTuple):
    owner: Owner | None
    role: _Role
    position: int = -1


_UNKNOWN = _Label(None, _Role.ACTIVATION)


class _Trace:
    """Observes the new operations of a function and of all functions nested in it."""

    def __init__(self) -> None:
        self.scopes: dict[str, Owner] = {}
        self.blocks: list[tuple[tf.Graph, _Label]] = []
        self._last_updates: dict[tuple[tf.Graph, str], tf.Operation] = {}
        self._labels: dict[tf.Operation, _Label] = {}

    def __call__(self, op: tf.Operation) -> None:
        # A function inside a layer inherits the caller's device. It must not store one, since other callers reuse it.
        if op.type == "Placeholder" or (self.blocks and self.blocks[-1][0] is not op.graph):
            return
        owner, role = self._classify(op)
        self._labels[op] = _Label(owner, role, len(self._labels))
        if owner is not None:
            self._assign(op, owner)
            if owner.follower and owner.device.startswith("GPU") and role is not _Role.ACTIVATION:
                self._order_update(op, owner.device)

    def _order_update(self, op: tf.Operation, device: str) -> None:
        """Updates one weight after another. TensorFlow would allocate the temporary tensors of all at once."""
        is_large = any(tensor.dtype.is_floating and tensor.shape.rank != 0 for tensor in op.inputs)
        if is_large and not GRADIENT_SCOPE.match(op.name):
            if earlier := self._last_updates.get((op.graph, device)):
                compat.run_after(op, earlier)
            self._last_updates[op.graph, device] = op

    def _classify(self, op: tf.Operation) -> tuple[Owner | None, _Role]:
        if op.inputs and op.inputs[0].dtype == tf.resource and "PartitionedCall" not in op.type:
            if owner := self._label_of(op.inputs[0]).owner:
                return owner, _Role.ACTIVATION if "Gather" in op.type else _Role.STATE
            return None, _Role.ACTIVATION
        if self.blocks:
            return self.blocks[-1][1][:2]
        if in_gradient := GRADIENT_SCOPE.match(op.name):
            scope = op.name[in_gradient.end() :]
            while scope := scope.rpartition("/")[0]:
                if scope in self.scopes:
                    return self.scopes[scope], _Role.GRADIENT
        if op.type == "ZerosLike" and "While" in op.inputs[0].op.type:  # The gradient of an unused output.
            return self._label_of(op.inputs[0]).owner, _Role.GRADIENT
        if op.type in ("If", "StatelessIf"):  # Its branches can contain the updates of all layers.
            return None, _Role.ACTIVATION
        return self._follow_inputs(op, bool(in_gradient))

    def _follow_inputs(self, op: tf.Operation, in_gradient: bool) -> tuple[Owner | None, _Role]:
        tensors = [tensor for tensor in op.inputs if tensor.shape.rank != 0]
        tensors = [tensor for tensor in tensors if not tensor.dtype.is_integer] or tensors
        labels = sorted(map(self._label_of, tensors), key=lambda one: (bool(one.owner), one.position))
        latest = {label.role: label for label in labels}
        state, activation, gradient = map(latest.get, (_Role.STATE, _Role.ACTIVATION, _Role.GRADIENT))
        source = state or activation or gradient
        if source is None:
            return None, _Role.ACTIVATION if compat.may_be_stateful(op.type) else _Role.CONSTANT
        role = _Role.GRADIENT if gradient or (in_gradient and activation) else (activation or source).role
        follower = source.owner and source.owner.follower
        if state:  # With an activation, other code is using the layer's weights.
            return source.owner if follower or not activation else None, role
        # Sums of gradients, clipping and custom gradients have no gradient scope.
        return source.owner if gradient and not in_gradient else follower, role

    def _label_of(self, tensor: tf.Tensor) -> _Label:
        if not tf.is_symbolic_tensor(tensor):
            return _Label(owner, _Role.STATE) if (owner := owner_of(tensor)) else _UNKNOWN
        if tensor.op not in self._labels and tensor.op.type == "Placeholder":
            outer = compat.captured_as(tensor)
            self._labels[tensor.op] = _UNKNOWN if outer is None else self._label_of(outer)
        return self._labels.get(tensor.op, _UNKNOWN)

    def _assign(self, op: tf.Operation, owner: Owner) -> None:
        pending = [op]
        while pending:
            op = pending.pop()
            if compat.request_device(op, long_device(owner.device)):
                pending += [
                    tensor.op
                    for tensor in op.inputs
                    if tensor.shape.rank != 0 and self._labels.get(tensor.op, _UNKNOWN).role is _Role.CONSTANT
                ]
