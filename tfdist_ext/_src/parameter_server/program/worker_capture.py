"""The capture of a step on a worker, which reads pulled variables and leaves all updates to the servers."""

from __future__ import annotations

import contextlib
import dataclasses
import inspect
from collections.abc import Callable, Iterator
from typing import Any

import keras
import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.parameter_server.program import loss_scales, own_apply
from tfdist_ext._src.parameter_server.program.pulled import Pulled, is_sharded
from tfdist_ext._src.parameter_server.program.undivided import (
    DRAWS_IN_ORDER,
    STATE_OF_ROWS,
    CannotDivide,
    CannotDivideInnerGraph,
)
from tfdist_ext._src.step.capture import Application, Capture
from tfdist_ext._src.step.replica_state import ReplicaState

_IN_PLACE_METHODS = [name for name in dir(tf.Variable) if name.startswith("scatter_")]


class WorkerCapture(Capture):
    """Records one call of each optimizer, and raises `CannotDivide` if the step depends on its result.

    Args:
        pulled: The variables.
        is_in_order: Whether each push is computed on the result of the one before.

    Attributes:
        asks_for_xla: Whether the step has run a function with `jit_compile=True` as part of its own graph.
    """

    def __init__(self, pulled: Pulled, is_in_order: bool = False):
        super().__init__()
        self._pulled, self._is_in_order = pulled, is_in_order
        self.asks_for_xla = False
        self._applied: set[int] = set()
        self._variables: dict[int, tuple[tf.Tensor, object]] = {}
        self._held_by_user: list[tuple[keras.Variable, tf.Tensor]] = []

    @contextlib.contextmanager
    def recording(self, place: ReplicaState) -> Iterator[ReplicaState]:
        """See `Capture`. On one device `variable.value` is the variable, and here a tensor that has to act as one."""
        scope = tf.compat.v1.get_variable_scope()
        with (
            contextlib.ExitStack() as stack,
            compat.intercepting_operations(("__enter__",), self._enter_tape),
            compat.intercepting_operations(
                (compat.FORWARD_WATCH, compat.GRAPH_GRADIENTS), self._differentiate
            ),
            super().recording(place) as replica,
        ):
            # A trace that is abandoned inside `tf.map_fn` leaves a caching device, which breaks later eager scopes.
            stack.callback(scope.set_caching_device, scope.caching_device)
            yield replica

    def _enter_tape(self, name: str, enter: Callable[..., Any], arguments: dict[str, Any]) -> Any:
        """Lets a tape watch the values that the step took from variables before it."""
        tape = enter(**arguments)
        for variable, value in self._held_by_user if self._pulled.reads_here else ():
            compat.record_read(compat.stored(variable), value)
        return tape

    def _differentiate(self, name: str, function: Callable[..., Any], arguments: dict[str, Any]) -> Any:
        sources = tf.nest.flatten(arguments["primals" if name == compat.FORWARD_WATCH else "xs"])
        is_of_user = arguments.get("src_graph") is None
        if is_of_user and any(isinstance(self.source_of(x), (keras.Variable, tf.Variable)) for x in sources):
            raise CannotDivide(
                "The step differentiates variables in forward mode or with `tf.gradients`, but workers compute on "
                "copies of them. Use `tf.GradientTape` so that workers can compute steps in parallel."
            )
        return function(**arguments)

    def apply(self, replica: ReplicaState, application: Application) -> None:
        """See `Capture`. The loss scale is divided out, because it may have changed when the push is applied."""
        optimizer = application.optimizer
        if not self._pulled.reads_here:
            raise CannotDivideInnerGraph(
                f"`train_step` applies gradients with `{optimizer.name}` inside a loop, a branch or a nested "
                "tf.function. Workers cannot capture gradients in a nested graph: return them from it, and apply "
                "them outside."
            )
        _check_loss_scaling(optimizer)
        if any(earlier.optimizer is optimizer for earlier in self.applications):
            raise CannotDivide(
                f"`train_step` applies gradients with `{optimizer.name}` twice. Parameter servers apply "
                "gradients after the step returns: sum the gradients and apply them once, or use one optimizer "
                "for each."
            )
        scale = loss_scales.scale_at_compute(optimizer)
        super().apply(replica, application)
        unscaled = self.applications[-1].map(lambda variable, g: loss_scales.unscaled(g, variable, scale))
        self.applications[-1] = dataclasses.replace(unscaled, scale=scale if tf.is_tensor(scale) else None)
        self._applied.update(map(id, (*application.variables, *optimizer.variables)))

    def is_applied(self, variable: keras.Variable) -> bool:
        """Returns whether a recorded application changes a variable."""
        return id(variable) in self._applied

    def check_access(self, variable: keras.Variable, assigns: bool) -> None:
        """Rejects a read or an assignment that conflicts with applying the step later."""
        if id(variable) in self._applied:
            raise CannotDivide(
                f"`train_step` {'assigns' if assigns else 'reads'} `{variable.path}` after applying gradients to "
                "it. Parameter servers apply gradients after the step returns. Compute all gradients before applying "
                "any (in a GAN, those of both networks), and use the new values in `on_train_batch_end`."
            )
        if assigns and not self._is_in_order and variable.name == STATE_OF_ROWS:
            raise ValueError(
                "A recurrent layer with stateful=True keeps a state for each example of the batch in "
                f"`{variable.path}`, which the next batch depends on, but workers compute batches concurrently. "
                "Use stateful=False, or train under update_policy=BoundedStaleness(0), which takes one batch after "
                "the other; evaluate and predict without the strategy."
            )
        if assigns and variable.trainable:
            raise CannotDivide(
                f"A layer assigns the trainable variable `{variable.path}` in its forward pass. This is "
                "unsupported on parameter servers, where only the optimizer can update trainable variables. Keep "
                "it in a variable with trainable=False."
            )

    def _check(self, variable: keras.Variable, assigns: bool) -> None:
        self.check_access(variable, assigns)

    def add_update(self, update: tuple[keras.Variable, tf.Tensor]) -> None:
        """See `Capture`."""
        self._check(update[0], assigns=True)
        if not self._pulled.reads_here:
            raise CannotDivideInnerGraph(
                f"A layer assigns the variable `{update[0].path}` inside a loop, a branch or a nested tf.function. "
                "Workers cannot capture assignments in a nested graph: return the value from it, and assign it "
                "outside. For `keras.random`, generate the seed outside and pass it in."
            )
        super().add_update(update)

    def advance(self, variable: keras.Variable | tf.Variable, change: tf.Tensor | None) -> tf.Tensor:
        """See `Capture`."""
        if not self._pulled.reads_here:
            raise CannotDivideInnerGraph(DRAWS_IN_ORDER)
        return super().advance(variable, change)

    def get_current_value(self, variable: keras.Variable) -> tf.Tensor:
        """See `Capture`. The tensor gets the assignment methods that `variable.value` has on one device."""
        self._check(variable, assigns=False)
        value = self._read(variable)
        if variable.trainable:
            self._variables[id(value)] = value, variable if is_sharded(variable) else compat.stored(variable)
            if id(variable) not in self.assigned and _is_read_by_user():
                self._held_by_user.append((variable, value))
        value.assign, value.assign_add, value.assign_sub = (
            variable.assign,
            variable.assign_add,
            variable.assign_sub,
        )
        for name in _IN_PLACE_METHODS:
            setattr(value, name, _reject_scatter)
        return value

    def source_of(self, value: object) -> object:
        """See `Capture`. Each read is another tensor here, whereas on one device `variable.value` is the variable."""
        return self._variables[id(value)][1] if id(value) in self._variables else value

    def _read(self, variable: keras.Variable) -> tf.Tensor:
        return super().get_current_value(variable)

    def _unassigned_value(self, variable: keras.Variable) -> tf.Tensor:
        return self._pulled.watched_value(variable)

    def initial_value(self, variable: keras.Variable) -> tf.Tensor:
        """See `Capture`."""
        return self._pulled.value(variable)


def _is_read_by_user() -> bool:
    """Returns whether the user's code has asked for `variable.value`, as opposed to passing the variable on."""
    frame = inspect.currentframe()
    while frame is not None and frame.f_globals.get("__name__", "").startswith("tfdist_ext."):
        frame = frame.f_back
    caller = frame and frame.f_code.co_name == "value" and frame.f_back
    return bool(
        caller
        and not caller.f_globals.get("__name__", "").startswith(("keras.", "tensorflow.", "tfdist_ext."))
    )


def _reject_scatter(*args: object, **kwargs: object) -> None:
    raise CannotDivide(
        "The step scatters into `variable.value`. Use `variable.assign`, so that workers can compute it."
    )


def _check_loss_scaling(optimizer: keras.Optimizer) -> None:
    scales = isinstance(optimizer, keras.optimizers.LossScaleOptimizer)
    if scales and own_apply.overrides_apply(optimizer):
        raise ValueError(
            f"The optimizer `{type(optimizer).__name__}` overrides how a LossScaleOptimizer applies gradients. "
            "On parameter servers each push is unscaled by the scale it was computed with, which the override "
            "cannot access. Subclass an optimizer without a loss scale, and wrap that in "
            "keras.optimizers.LossScaleOptimizer."
        )
