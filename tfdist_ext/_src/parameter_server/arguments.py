"""Which arguments of a `ParameterServerStrategy` go together?"""

from __future__ import annotations

import tensorflow as tf

from tfdist_ext._src.parameter_server.update_policies.policies import BoundedStaleness, Synchronous


def check_policy(strategy) -> None:
    """Refuses an update policy that does not go with the other arguments of a `ParameterServerStrategy`."""
    if isinstance(strategy.update_policy, type) or not hasattr(strategy.update_policy, "rule"):
        raise ValueError(
            "Argument `update_policy` must be a policy such as tfdist_ext.BoundedStaleness(4); received "
            f"{strategy.update_policy!r}."
        )
    local_steps = strategy.fetch_every_steps > 1 or strategy.push_every_steps > 1
    if isinstance(strategy.update_policy, Synchronous) and local_steps:
        raise ValueError(
            "`fetch_every_steps` and `push_every_steps` need BoundedStaleness or Asynchronous: Synchronous "
            "takes one fresh batch from each worker in every round. Leave both at 1."
        )
    if isinstance(strategy.update_policy, Synchronous) and strategy.warm_start_steps:
        raise ValueError(
            "`warm_start_steps` avoids stale gradients in the first updates and does not apply to Synchronous. "
            "Remove the argument."
        )
    if strategy.local_steps:
        _check_local_steps(strategy)


def _check_local_steps(strategy) -> None:
    if strategy.fetch_every_steps == 1:
        raise ValueError(
            "`local_steps=True` trains a worker's cached variables, but `fetch_every_steps=1` disables that cache. "
            "Try `fetch_every_steps=5`."
        )
    if isinstance(strategy.update_policy, BoundedStaleness) and strategy.update_policy.merges:
        raise ValueError(
            "`local_steps=True` needs pushes that are applied one after the other: averaging a worker's "
            "consecutive pushes would shrink the update. Try `Asynchronous()` or `BoundedStaleness(s, "
            'late="wait")`.'
        )
    if strategy.delay_compensation is not None or strategy.transfer_dtype is not None:
        raise ValueError(
            "`local_steps=True` cannot be combined with `delay_compensation` or `transfer_dtype`: both need "
            "the variables as the parameter servers sent them, and local steps change those. Remove these "
            "arguments."
        )


def one_of(name: str, value: str, choices: tuple[str, ...]) -> str:
    """Returns an argument that is one of some texts."""
    if value not in choices:
        raise ValueError(f"Argument `{name}` must be one of {', '.join(choices)}; received {value!r}.")
    return value


def positive(name: str, value: float) -> float:
    """Returns an argument in seconds."""
    if not value > 0:
        raise ValueError(f"Argument `{name}` must be a number of seconds above 0; received {value!r}.")
    return value


def count(name: str, value: int, at_least: int = 1) -> int:
    """Returns an argument that is a number of steps."""
    if not isinstance(value, int) or value < at_least:
        raise ValueError(
            f"Argument `{name}` must be a number of steps of at least {at_least}; received {value!r}."
        )
    return value


def transfer_dtype(name: str | None) -> tf.DType | None:
    """Returns the float in which variables and gradients travel, or None for their own."""
    if name is None:
        return None
    dtype = tf.as_dtype(name)
    if not dtype.is_floating:
        raise ValueError(
            f'Argument `transfer_dtype` must be a float such as "bfloat16", or None; received {name!r}.'
        )
    return dtype
