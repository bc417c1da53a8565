"""Records a call of an optimizer's `apply` or `apply_gradients`, and repeats it with the summed gradients."""

from __future__ import annotations

import copy
import enum
import inspect
import numbers
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import TypeAlias

import keras
import numpy as np
import tensorflow as tf

from tfdist_ext._src.base import compat

Gradient: TypeAlias = tf.Tensor | tf.IndexedSlices | None

# The parameters that hold the gradients and the variables, as Keras names them. Subclasses may rename them.
_PARAMETERS = {"apply": ("grads", "trainable_variables"), "apply_gradients": ("grads_and_vars",)}
_PLAIN_TYPES = (type(None), numbers.Number, str, bytes, enum.Enum, np.generic, np.ndarray, tf.DType)


class OptimizerCall(str):
    """The name of an optimizer's method, with the arguments of one call other than its gradients and variables.

    It is a string so that the code between a replica and the update handles it like the name alone, which stands for a
    call without further arguments.

    Attributes:
        keywords: The keywords of the gradients and the variables, for those that are not passed by position.
        args: The further positional arguments.
        kwargs: The further keyword arguments.
        missing: The position and the variable of each None gradient that is restored when the call is repeated.
    """

    keywords: Sequence[str] = ()
    args: Sequence[object] = ()
    kwargs: Mapping[str, object] = {}
    missing: Sequence[tuple[int, keras.Variable]] = ()

    def run(self, method: Callable[..., object], *leading: object) -> object:
        """Calls a bound method with the further arguments after `leading`: gradients and variables, or their pairs."""
        num_positional = len(leading) - len(self.keywords)
        by_keyword = dict(zip(self.keywords, leading[num_positional:], strict=True))
        return method(*leading[:num_positional], *self.args, **by_keyword, **self.kwargs)

    def detach_from_replica(self, optimizer: keras.Optimizer) -> None:
        """Copies the further arguments, because the call is repeated later and outside of the replica.

        Raises:
            TypeError: An argument is not a plain Python value.
        """

        def copied(name: str, value: object) -> object:
            for leaf in tf.nest.flatten(value):
                for item in leaf if isinstance(leaf, (set, frozenset)) else [leaf]:
                    if not isinstance(item, _PLAIN_TYPES):
                        raise TypeError(
                            f"Argument {name} of `{type(optimizer).__name__}.{self}` must be a plain Python value in a "
                            "distributed step: a number, a string, None, or a container of these; received "
                            f"{type(item).__name__}. The method runs once, on the gradients of all replicas, where "
                            "the tensors of one replica are unavailable. Compute the value inside the method, or keep "
                            "it in a variable of the optimizer."
                        )
            return tf.nest.map_structure(copy.copy, value)

        first = len(_PARAMETERS[self]) + 1
        self.args = [copied(str(position), value) for position, value in enumerate(self.args, first)]
        self.kwargs = {name: copied(f"`{name}`", value) for name, value in self.kwargs.items()}


def parse(
    optimizer: keras.Optimizer,
    name: str,
    method: Callable[..., object],
    args: Sequence[object],
    kwargs: Mapping[str, object],
) -> tuple[OptimizerCall, list[Gradient], list[keras.Variable] | None]:
    """Separates the gradients and the variables of a call from its other arguments.

    Args:
        optimizer: The optimizer.
        name: "apply" or "apply_gradients".
        method: The bound method that was called.
        args: Its positional arguments.
        kwargs: Its keyword arguments.

    Returns:
        The call, its gradients, and its variables or None for the optimizer's own.

    Raises:
        TypeError: The method does not accept these arguments.
    """
    inspect.signature(method, follow_wrapped=False).bind(*args, **kwargs)
    usual = _PARAMETERS[name]
    parameters = inspect.signature(method).parameters.values()
    own = [p.name for p in parameters if p.kind in (p.POSITIONAL_ONLY, p.POSITIONAL_OR_KEYWORD)]
    names = [own[i] if i < len(own) and word not in kwargs else word for i, word in enumerate(usual)]
    keywords = names[len(args) :]

    call = OptimizerCall(name)
    call.keywords = keywords if any(keyword in kwargs for keyword in keywords) else ()
    call.args = args[len(usual) :]
    call.kwargs = {keyword: value for keyword, value in kwargs.items() if keyword not in keywords}
    leading: list[tf.Tensor] = [*args[: len(usual)], *map(kwargs.get, keywords)]
    given, variables = leading if name == "apply" else zip(*leading[0], strict=True)
    gradients, variables = list(given), None if variables is None else list(variables)
    if call.args or call.kwargs:
        # Replicas leave out None gradients, but an argument may have one entry for each variable.
        pairs = zip(
            gradients, compat.variables_of(optimizer) if variables is None else variables, strict=False
        )
        call.missing = [(i, variable) for i, (gradient, variable) in enumerate(pairs) if gradient is None]
    return call, gradients, variables


def repeat(
    method: str,
    optimizer: keras.Optimizer,
    gradients: Iterable[Gradient],
    variables: Iterable[keras.Variable],
) -> None:
    """Calls an optimizer as a step did, with other gradients. `method` is an `OptimizerCall` or a method's name."""
    call = method if isinstance(method, OptimizerCall) else OptimizerCall(method)
    pairs = list(zip(gradients, variables, strict=True))
    if all(gradient is not None for gradient, _ in pairs):
        for position, variable in call.missing:
            pairs.insert(position, (None, variable))
    if call == "apply_gradients":
        call.run(optimizer.apply_gradients, pairs)
    else:
        call.run(optimizer.apply, [gradient for gradient, _ in pairs], [variable for _, variable in pairs])
