"""How does the real optimizer take one step on gradients that are summed already?"""

from __future__ import annotations

import contextlib
import contextvars
import functools
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

import keras
import tensorflow as tf

from tfdist_ext._src.base import compat
from tfdist_ext._src.sharding import members, row_update, sparse_gradients
from tfdist_ext._src.sharding.dynamic import table as dynamic_table
from tfdist_ext._src.sharding.kernels import update as compiled_update
from tfdist_ext._src.sharding.storage import Storage, storage_of, to_rows
from tfdist_ext._src.step import replica_state
from tfdist_ext._src.step.capture import Application
from tfdist_ext._src.step.cores import SummedContext
from tfdist_ext._src.step.keras import fused_updates, optimizer_calls
from tfdist_ext._src.step.keras.hooks import hooks_of, hooks_outside_of_replicas, is_synchronous, is_tpu

_Method = Callable[..., object]
# The IDs of the variables whose gradients have rows, while an optimizer passes them to another or to its base class.
_prepared: contextvars.ContextVar[frozenset[int]] = contextvars.ContextVar("prepared", default=frozenset())
_checks: list[Callable[[Sequence[keras.Variable]], None]] = []


def apply(optimizer, gradients, variables, method: str = "apply") -> None:
    """Applies summed gradients to the replica whose components are being updated.

    Runs on: every worker, inside `update_each_local_replica`. Loss scaling, clipping, accumulation, weight decay
    and moving averages see the sum, as on one device.

    Args:
        optimizer: Keras optimizer, built.
        gradients: One gradient for each variable, dense or `tf.IndexedSlices`.
        variables: Keras variables.
        method: The `OptimizerCall` of the step, or the name of the method that it called.
    """
    # One replica keeps the exact bits of plain Keras, and XLA fuses by itself.
    fuses = _communicates(tf.distribute.get_strategy()) and not compat.is_compiling()
    with after(gradients), fused_updates.fusing(optimizer) if fuses else contextlib.nullcontext():
        with _by_rows(optimizer, gradients, variables) as gradients:
            apply_at_once(optimizer, gradients, variables, method)


@contextlib.contextmanager
def _by_rows(optimizer: keras.Optimizer, gradients: Sequence[Any], variables: Any) -> Iterator[Sequence[Any]]:
    """Yields the gradients to apply. Sparse ones update only their rows, if synchronous or beside raw IDs or stacks."""
    strategy = tf.distribute.get_strategy()
    variables = compat.variables_of(optimizer) if variables is None else variables
    storages = list(map(storage_of, variables))
    is_alone = compat.is_one_device(strategy)
    tables = [one for one in storages if one.has_keys or (is_alone and _sums_everywhere(one.variable))]
    if not (is_synchronous(strategy) or tables) or compat.is_updating_by(optimizer):
        yield gradients
        return
    if tables:
        if not (is_synchronous(strategy) or is_alone):
            raise NotImplementedError(
                f"Workers cannot apply the gradients of `{tables[0].name}` themselves. Train with `model.fit`, or "
                "with `tfdist_ext.ClusterCoordinator`."
            )
        build_if_needed(optimizer, variables)
    with contextlib.ExitStack() as stack:
        gradients = stack.enter_context(_with_rows(optimizer, gradients, storages))
        if strategy.num_replicas_in_sync == 1 and len(gradients) == len(variables):
            pairs = zip(gradients, variables, strict=True)
            gradients = [sparse_gradients.summed(g) if sparse_gradients.is_summed(v) else g for g, v in pairs]
        if any(isinstance(gradient, tf.IndexedSlices) for gradient in gradients):
            # Any other graph may be saved, or run in another process.
            try_update = compiled_update.try_update if is_synchronous(strategy) else lambda *_: False
            stack.enter_context(
                row_update.updating_shards_and_rows(
                    optimizer, lambda _, gradient: [gradient], try_update=try_update
                )
            )
        yield gradients
    sparse_gradients.report_dense_updates(optimizer, gradients, variables)


def _sums_everywhere(variable: keras.Variable) -> bool:
    """Returns whether the layer of a table sums the gradients of repeated IDs without a strategy too."""
    is_summed = sparse_gradients.is_summed(variable) and not sparse_gradients.is_lazy(variable)
    return is_summed or bool(members.members_of(variable))


@contextlib.contextmanager
def _with_rows(
    optimizer: keras.Optimizer, gradients: Sequence[Any], storages: Sequence[Storage]
) -> Iterator[list[Any]]:
    """Yields the results of `Storage.to_rows`. Each gradient is that of the only addressable shard."""
    gradients, prepared, positions = list(gradients), set(_prepared.get()), []
    for position, (gradient, storage) in enumerate(zip(gradients, storages, strict=False)):
        if gradient is not None and id(storage.variable) not in prepared:
            positions.append(position)
            prepared.add(id(storage.variable))
    by_rows = to_rows(optimizer, [storages[i] for i in positions], [[gradients[i]] for i in positions])
    for position, (gradient,) in zip(positions, by_rows, strict=True):
        gradients[position] = gradient
    token = _prepared.set(frozenset(prepared))
    try:
        yield gradients
    finally:
        _prepared.reset(token)


def apply_at_once(optimizer, gradients, variables, method: str = "apply") -> None:
    """Like `apply`, for gradients that are there in any case: nothing waits for all of them."""
    repeat = functools.partial(optimizer_calls.repeat, method, optimizer, gradients, variables)
    if isinstance(optimizer, keras.optimizers.LossScaleOptimizer):
        compat.apply_loss_scaled(optimizer, repeat)
    else:
        repeat()


def loss_scale_of(optimizer):
    """Returns by how much the gradients of a step are too large, as `optimizer.scale_loss` makes them.

    Args:
        optimizer: Keras optimizer.

    Returns:
        Scalar tensor or number; None where the loss is not scaled.
    """
    if not isinstance(optimizer, keras.optimizers.LossScaleOptimizer):
        return optimizer.loss_scale_factor
    if not optimizer.built:
        return optimizer.initial_scale
    with replica_state.outside_of_replica():
        return tf.convert_to_tensor(optimizer.dynamic_scale)


def after(gradients):
    """Returns a context in which nothing runs before the gradients are there.

    `iterations` does not depend on them: without this it would count a step whose batch turned out to be the end of
    the data, as it does in Keras.
    """
    tensors = [g.values if isinstance(g, tf.IndexedSlices) else g for g in gradients if g is not None]
    return tf.control_dependencies([] if tf.executing_eagerly() else [tf.group(tensors)])


@contextlib.contextmanager
def counting_atomically(optimizer):
    """Lets workers that apply at the same time count every step, under TensorFlow's own coordinator.

    A Keras variable reads, adds and writes back; between the two another worker may have counted too.
    """
    iterations: Any = getattr(optimizer, "_iterations", None)
    strategy = tf.distribute.get_strategy()
    shares_counter = isinstance(strategy, tf.distribute.ParameterServerStrategy) and iterations is not None
    if shares_counter and hooks_of(strategy) is not None and compat.is_being_scheduled(strategy):
        strategy.keras_hooks.check_stock_coordinator()
    if not shares_counter or "assign_add" in vars(iterations):
        yield
        return
    object.__setattr__(iterations, "assign_add", lambda value: compat.stored(iterations).assign_add(value))
    try:
        yield
    finally:
        object.__delattr__(iterations, "assign_add")


def build_if_needed(optimizer, variables) -> None:
    """Creates the optimizer's variables outside of the graph being traced."""
    if not optimizer.built:
        # A single local replica is traced on this thread, inside its stateless scope.
        with replica_state.outside_of_replica(), tf.init_scope():
            optimizer.build(list(variables))


def install() -> None:
    """Intercepts `apply` and `apply_gradients` of all optimizer classes, including those that are defined later.

    An override must see the gradients of the global batch, so the outermost call is the one that is recorded.
    """
    base = compat.KerasBaseOptimizer

    def intercept_subclass(cls: type, /, **kwargs: object) -> None:
        super(base, cls).__init_subclass__(**kwargs)
        _intercept_overrides(cls)

    # The base class's `apply_gradients` only calls `apply`.
    compat.replace(base, "apply", lambda original: _intercepting("apply", original.__get__))
    for subclass in dict.fromkeys(_subclasses(base)):
        _intercept_overrides(subclass)
    base.__init_subclass__ = classmethod(intercept_subclass)


def check_updates_outside_of_steps(check: Callable[[Sequence[keras.Variable]], None]) -> None:
    """Calls a function with the variables of every update in a strategy's scope that no replica computed."""
    _checks.append(check)


def _subclasses(cls: type[object]) -> Iterator[type]:
    for subclass in cls.__subclasses__():
        yield subclass
        yield from _subclasses(subclass)


def _intercept_overrides(cls: type) -> None:
    """Intercepts the methods that a class defines, or inherits from a mixin that is not an optimizer."""
    for name in ("apply", "apply_gradients"):
        owner = next(base for base in cls.__mro__ if name in vars(base))
        if owner is cls:
            bind = functools.partial(_bind, vars(cls)[name])
        elif not issubclass(owner, compat.KerasBaseOptimizer):
            bind = functools.partial(_bind_inherited, cls, name)
        else:
            continue
        setattr(cls, name, functools.wraps(vars(owner)[name])(_intercepting(name, bind)))


def _bind(member: _Method, optimizer: keras.Optimizer) -> _Method:
    # A `tf.function` keeps separate traces for each instance only if it is bound as a descriptor.
    return member.__get__(optimizer, type(optimizer)) if hasattr(member, "__get__") else member


def _bind_inherited(cls: type, name: str, optimizer: keras.Optimizer) -> _Method:
    return getattr(super(cls, optimizer), name)


def _intercepting(name: str, bind: Callable[[keras.Optimizer], _Method]) -> _Method:
    """Returns the replacement of a method, given a function that binds the original to an optimizer."""

    def method(self: keras.Optimizer, /, *args: object, **kwargs: object) -> object:
        strategy = tf.distribute.get_strategy()
        is_foreign = replica_state.current_replica() is None and hooks_of(strategy) is None
        if is_foreign and not (
            (dynamic_table.exists() or sparse_gradients.any_is_summed()) and compat.is_one_device(strategy)
        ):
            return bind(self)(*args, **kwargs)
        return _call_under_strategy(self, name, bind(self), args, kwargs)

    return method


def _call_under_strategy(
    optimizer: keras.Optimizer,
    name: str,
    original: _Method,
    args: Sequence[object],
    kwargs: Mapping[str, object],
) -> object:
    """Records a call, has the strategy apply it, or runs it if its gradients need no summing."""
    replica, hooks = replica_state.current_replica() or _core_of_custom_loop(), hooks_outside_of_replicas()
    runs_here = hooks is None and (replica is None or _applies_alone(replica))
    if runs_here and name == "apply_gradients":
        return original(*args, **kwargs)
    call, gradients, variables = optimizer_calls.parse(optimizer, name, original, args, kwargs)
    if hooks is not None:
        for check in _checks:
            check(compat.variables_of(optimizer) if variables is None else variables)
        hooks.apply(optimizer, gradients, variables, call)
        return None
    if replica is None or runs_here:
        with counting_atomically(optimizer) if replica is None else after(gradients):
            with _by_rows(optimizer, gradients, variables) as by_rows:
                return call.run(original, by_rows, variables)
    _apply_in_step(replica, optimizer, gradients, variables, call)
    return None


# AutoGraph follows the override of a user's class into this package, where it has nothing to convert.
@tf.autograph.experimental.do_not_convert
def _apply_in_step(
    replica: replica_state.ReplicaState,
    optimizer: keras.Optimizer,
    gradients: Sequence[optimizer_calls.Gradient],
    variables: Sequence[keras.Variable] | None,
    call: optimizer_calls.OptimizerCall,
) -> None:
    call.detach_from_replica(optimizer)
    application = Application.of(optimizer, gradients, variables, call)
    if replica.capture is None:
        replica.strategy.keras_hooks.apply_in_replica(replica, application)
    else:
        replica.capture.apply(replica, application)


def _core_of_custom_loop() -> replica_state.ReplicaState | None:
    """Returns the state of a TPU core in `strategy.run`, which enters none, unless its gradients have been summed."""
    context = tf.distribute.get_replica_context()
    if context is None or isinstance(context, SummedContext) or not is_tpu(context.strategy):
        return None
    return replica_state.ReplicaState(
        context.strategy, context.replica_id_in_sync_group, context.num_replicas_in_sync
    )


def _communicates(strategy: tf.distribute.Strategy) -> bool:
    return is_synchronous(strategy) and strategy.extended.communicates


def _applies_alone(replica: replica_state.ReplicaState) -> bool:
    return replica.num_replicas == 1 and replica.capture is None and not _communicates(replica.strategy)
