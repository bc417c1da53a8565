"""Converts built-in policies to plain data, so that another task can run their ledger."""

from __future__ import annotations

import dataclasses
from typing import Any

from tfdist_ext._src.parameter_server.update_policies.damping import (
    ExponentialStaleness,
    HyperbolicStaleness,
    InverseStaleness,
)
from tfdist_ext._src.parameter_server.update_policies.policies import (
    Asynchronous,
    BoundedStaleness,
    EqualParts,
    Synchronous,
)
from tfdist_ext._src.parameter_server.update_policies.rule import Policy

_DAMPINGS = (ExponentialStaleness, HyperbolicStaleness, InverseStaleness)
_CLASSES: dict[str, Any] = {
    kind.__name__: kind for kind in (Asynchronous, BoundedStaleness, EqualParts, Synchronous, *_DAMPINGS)
}


def is_portable(policy: Policy) -> bool:
    """Returns whether a policy and its damping are built in. Subclasses are not."""
    return type(policy) in _CLASSES.values() and (policy.damping is None or type(policy.damping) in _DAMPINGS)


def to_plain(value: Any) -> Any:
    """Returns a portable policy as plain data.

    Example:
        >>> from_plain(to_plain(Asynchronous(InverseStaleness(power=0.5))))
        Asynchronous(damping=InverseStaleness(power=0.5))
    """
    if not dataclasses.is_dataclass(value):
        return value
    fields = {field.name: to_plain(getattr(value, field.name)) for field in dataclasses.fields(value)}
    return [type(value).__name__, fields]


def from_plain(value: Any) -> Any:
    """Returns the policy that `to_plain` was given."""
    if not isinstance(value, list):
        return value
    name, fields = value
    return _CLASSES[name](**{key: from_plain(field) for key, field in fields.items()})
